#!/bin/sh
# Functions that find what `hierfl deploy` has installed.

# print_federation CONFIG: prints the name in the host's topology, as YAML.
print_federation() {
  [ ! -f "$1/topology.yaml" ] || sed -n 's/^name: /federation /p' "$1/topology.yaml"
}

# find_runs_folder UNIT_FILE DEFAULT: the cloud's unit knows best, since --set may have changed it.
find_runs_folder() {
  sed -n 's/^ExecStart=.* --out \([^ ]*\).*/\1/p' "$1" 2>/dev/null | grep . || echo "$2"
}

# list_numbered_runs FOLDER: prints the numbers of the runs that follow each other, oldest first.
list_numbered_runs() {
  find -H "$1" -mindepth 1 -maxdepth 1 -type d -regex '.*/[0-9]+' -printf '%f\n' 2>/dev/null | sort -n
}
