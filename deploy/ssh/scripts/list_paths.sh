#!/bin/sh
# Lists paths for `HostListing`. Each ends with a zero byte: `TYPE:MODE:OWNER:GROUP:TIME:PATH`.
# The name of a user or a group can have spaces, but no colon.
# Arguments: pairs of a depth and a folder whose content is listed. Input: single paths to list.
set -eu
format='%y:%m:%u:%g:%T@:%p\0'
cd /

# A path that is missing, or that a node replaces meanwhile, is no error.
# shellcheck disable=SC2016
xargs -0 -r sh -c 'find "$@" -maxdepth 0 -printf "$0"' "$format" 2>/dev/null || true
while [ $# -gt 0 ]; do
  find -H "$2" -mindepth 1 -maxdepth "$1" -printf "$format" 2>/dev/null || true
  shift 2
done
