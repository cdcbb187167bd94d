#!/bin/sh
# prepare_user.sh USER HOME: creates the nodes' user if needed, who may read a Pi's sensors.
set -eu
. ./node_user.sh
prepare_user "$1" "$2"
