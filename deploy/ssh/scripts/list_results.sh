#!/bin/sh
# Lists the files that `hierfl deploy fetch` may bring. Each record ends with a zero byte:
# `KIND FOLDER` begins a folder, and `file SIZE TIME NAME` is a file in it.
# Arguments: those below, then pairs of `runs` or `model` and a folder.
set -eu
. ./deployed.sh
app_files=$1 # a ServerApp's working folder, or empty
app_name=$2
shift 2
cd /

# list_folder KIND FOLDER [TEST...]: the tests of `find` select what is left out. No link is followed.
list_folder() {
  kind=$1
  top=$2
  shift 2
  [ -d "$top" ] || return 0
  printf '%s %s\0' "$kind" "$top"
  # A file that the cloud replaces meanwhile is no error.
  find -H "$top" -mindepth 1 \( -name '.*' -o -name __pycache__ -o -name '*.part' "$@" \) -prune \
    -o -type f -printf 'file %s %T@ %P\0' 2>/dev/null || true
}

list_runs() {
  numbers=$(list_numbered_runs "$1")
  for run in ${numbers:-.}; do
    list_folder run "$1/$run" -o -name checkpoints -o -name page.token -o -name pause.json
  done
}

while [ $# -gt 0 ]; do
  if [ "$1" = runs ]; then list_runs "$2"; else list_folder "$1" "$2"; fi
  shift 2
done
[ -z "$app_files" ] ||
  list_folder app "$app_files" -o -path "$app_files/data" -o -path "$app_files/$app_name"
