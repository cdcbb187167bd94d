#!/bin/sh
# read_files.sh FILE...: prints each file as a line of base64, which is empty if the file is missing.
set -eu
for file; do
  [ ! -f "$file" ] || base64 -w 0 "$file"
  echo
done
