#!/bin/sh
# write_record.sh FILE CONTENT: replaces the record in one step; without content, deletes it.
set -eu
if [ -z "$2" ]; then
  rm -f "$1" "$1.part"
else
  printf '%s\n' "$2" > "$1.part"
  sync "$1.part"
  mv -T "$1.part" "$1"
fi
