#!/bin/sh
# read_run_topologies.sh FOLDER...: prints a line for each, with its last config.yaml in base64.
set -eu
. ./deployed.sh
for folder; do
  for run in . $(list_numbered_runs "$folder" | tac); do
    [ -f "$folder/$run/config.yaml" ] || continue
    base64 -w 0 "$folder/$run/config.yaml"
    break
  done
  echo
done
