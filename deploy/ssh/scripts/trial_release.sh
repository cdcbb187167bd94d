#!/bin/sh
# Removes this command's folders, and its keys and claim unless its nodes are still running.
# Arguments: the common ones, `stop` or `leave` for the nodes, then the attempts whose folders stay.
set -eu
. ./trial_common.sh
if [ "$1" = stop ]; then stop_nodes; fi
shift

remove_attempts_except "$@"
lock
has_nodes "$owner" || is_claimed_by_other || remove_keys_and_claim
