#!/bin/sh
# Lets the cloud begin another run when it starts, and prints where the last one stays.
set -eu
. ./deployed.sh
user=$1
folder=$2
last=$3 # the number of the last run; empty without `repeat`
cd /

systemctl stop hierfl-cloud.service
if [ -n "$last" ]; then
  # The cloud begins a run at once in an empty last folder.
  [ -z "$(ls -A "$folder/$last")" ] || as_user "$user" mkdir -p -m 700 "$folder/$((last + 1))"
  echo "$folder/$last"
else
  number=1
  while [ -e "$folder.earlier-$number" ]; do number=$((number + 1)); done
  mv -T "$folder" "$folder.earlier-$number"
  echo "$folder.earlier-$number"
fi
