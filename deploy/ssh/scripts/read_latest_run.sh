#!/bin/sh
# read_latest_run.sh RUNS FILE...: prints each file of the latest run as one line, empty if missing.
set -eu
cd "$1" 2>/dev/null || exit 0
shift
cd "./$(printf '%s\n' * | grep -x '[0-9][0-9]*' | sort -n | tail -n 1)"
for file; do
  if [ -f "$file" ]; then tr -d '\n' < "$file"; fi
  echo
done
