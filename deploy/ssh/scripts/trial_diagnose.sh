#!/bin/sh
# Prints what has happened to the machine during an attempt.
# Arguments: the common ones, then the attempt's folder.
set -eu
. ./trial_common.sh
print_fault "$1"
