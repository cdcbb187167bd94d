#!/bin/sh
# check_access.sh USER FOLDER...: prints `enter FOLDER` and `write FOLDER` if the user can do so.
set -eu
. ./deployed.sh
user=$1
shift
id -u "$user" >/dev/null 2>&1 || user=nobody # a new user has no more rights
for folder; do
  cd "$folder" 2>/dev/null || continue
  as_user "$user" test -x . || continue
  printf 'enter %s\n' "$folder"
  if as_user "$user" test -w .; then printf 'write %s\n' "$folder"; fi
done
