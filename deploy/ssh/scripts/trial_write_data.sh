#!/bin/sh
# Updates a folder of copied data from the input, a tar archive.
# Arguments: the common ones, those below, then the paths to remove, relative to the folder.
set -eu
. ./trial_common.sh
. ./node_user.sh
folder=${1:?}
user=$2
state=$3
shift 3

require_claim
create_user "$user" "$state"
# Only the nodes may read the data, and only root may change them.
install -d -m 750 -g "$(id -g "$user")" "$folder"
cd "$folder"
[ $# = 0 ] || printf '%s\0' "$@" | xargs -0 rm -rf --
tar -xpf - --warning=no-timestamp
# A power cut must not shorten files that later trials take for copied.
sync -f .
