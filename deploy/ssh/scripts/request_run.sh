#!/bin/sh
# Leaves a request for a run in the cloud's folder. Input: the request.
set -eu
user=$1
file=$2
set_aside=$3 # not empty: the folder has a finished single run, which gets another name first
folder=${file%/*}
cd /

if [ -n "$set_aside" ]; then
  systemctl stop hierfl-cloud.service
  number=1
  while [ -e "$folder.earlier-$number" ]; do number=$((number + 1)); done
  mv -T "$folder" "$folder.earlier-$number"
  echo "$folder.earlier-$number"
fi

# shellcheck disable=SC2016
set -- sh -c 'umask 077; mkdir -p "${1%/*}" && cat > "$1.part" && mv -T "$1.part" "$1"' sh "$file"
# Not as root, who would follow a link that a node has put there.
if [ "$(id -u)" = "$(id -u "$user")" ]; then "$@"; else runuser -u "$user" -- "$@"; fi
