#!/bin/sh
# Lists the files that `hierfl deploy fetch` may bring. Each record ends with a zero byte:
# `KIND FOLDER` begins a folder, and `file SIZE TIME NAME` is a file in it.
set -eu
. ./deployed.sh
config=$1
nodes=$2
cloud_unit=$3
runs=$4      # empty: this host has no cloud
stem=$5      # the start of the names of all run folders of this federation
app_files=$6 # a ServerApp's working folder, or empty
app_name=$7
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

print_federation "$config" | tr '\n' '\0'
if [ -n "$runs" ]; then
  deployed=$(find_runs_folder "$cloud_unit" "$runs")
  # The runs of earlier configurations come first, so that the last run is the one in use.
  find -H "${stem%/*}" -mindepth 1 -maxdepth 1 -regextype posix-extended \
    -regex ".*/${stem##*/}(-[0-9a-f]{8}(\.earlier-[0-9]+)?)?" -printf '%T@ %p\n' 2>/dev/null |
    sort -n | while read -r _ folder; do
    [ "$folder" = "$deployed" ] || list_runs "$folder"
  done
  list_runs "$deployed"
  [ -z "$app_files" ] ||
    list_folder app "$app_files" -o -path "$app_files/data" -o -path "$app_files/$app_name"
fi
for model in "$nodes"/*.model "$nodes"/*.kept-*; do list_folder model "$model"; done
