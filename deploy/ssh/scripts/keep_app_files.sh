#!/bin/sh
# Copies the files that a stopped ServerApp has saved during a run into that run.
# The next run reuses the working folder, and may overwrite them there.
set -eu
. ./deployed.sh
work=$1
run=$2
copies=$run/$3
cd /

if [ -d "$work" ] && [ -f "$run/config.yaml" ]; then
  set -- -newer "$run/config.yaml"
  [ ! -f "$run/summary.json" ] || set -- "$@" ! -newer "$run/summary.json"
  # shellcheck disable=SC2016
  as_user "$(stat -c %U "$run")" sh -c 'umask 077; cd "$1"; copies=$2; shift 2
    find . -path ./data -prune -o -type f "$@" -print0 |
      xargs -0 -r sh -c "mkdir -p \"\$0\" && cp -p --parents -t \"\$0\" \"\$@\"" "$copies"' \
    sh "$work" "$copies" "$@"
fi
