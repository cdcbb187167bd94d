#!/bin/sh
# request_run.sh USER FILE: leaves a request for a run in the cloud's folder. Input: the request.
set -eu
. ./deployed.sh
cd /

# shellcheck disable=SC2016
as_user "$1" sh -c 'umask 077; mkdir -p "${1%/*}" && cat > "$1.part" && mv -T "$1.part" "$1"' sh "$2"
