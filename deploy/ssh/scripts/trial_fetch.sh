#!/bin/sh
# Stops the nodes, and prints a tar archive of an attempt's logs and results.
# Arguments: the common ones, the attempt's folder, then the tests with which `find` selects files.
set -eu
. ./trial_common.sh
folder=$1
shift

stop_nodes || is_shutting_down
cd "$folder" 2>/dev/null || exit 0
find logs runs work/cloud -type f \( "$@" \) -print0 2>/dev/null |
  tar --null --hard-dereference -T - -cf -
