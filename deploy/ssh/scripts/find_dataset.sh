#!/bin/sh
# find_dataset.sh 'FILE...' FOLDER...: prints each folder that has all files, plain or gzipped.
set -eu
files=$1
shift
for folder; do
  for file in $files; do
    [ -f "$folder/$file" ] || [ -f "$folder/$file.gz" ] || continue 2
  done
  printf '%s\n' "$folder"
done
