#!/bin/sh
# Creates the working folders of a Flower app's nodes, and the default folder of data.
# Arguments: those below, then the working folders.
set -eu
user=$1
data=$2
shift 2
cd /

# Not as root, who would follow a link that the app has put in the place of a folder. A folder
# that someone else has made would fail the run only at its end, when the model is saved.
for folder; do
  runuser -u "$user" -- mkdir -p "$data" "$folder" &&
    runuser -u "$user" -- test -w "$folder" && continue
  echo "$user cannot write to $folder; on this host, run: chown -R $user ${folder%/*}" >&2
  exit 1
done
