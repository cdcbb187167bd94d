#!/bin/sh
# Runs probe_ports.py. Arguments: the common ones, an interpreter, that program, and its arguments.
set -eu
. ./trial_common.sh
python=$1
program=$2
shift 2

require_claim
stop_nodes # the nodes of an earlier attempt would have the ports
"$python" -I -c "$program" "$claim.probe" "$@"
