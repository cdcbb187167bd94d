#!/bin/sh
# Functions for the runs of a deployment.

# list_numbered_runs FOLDER: prints the numbers of the runs that follow each other, oldest first.
list_numbered_runs() {
  find -H "$1" -mindepth 1 -maxdepth 1 -type d -regex '.*/[0-9]+' -printf '%f\n' 2>/dev/null | sort -n
}

# as_user USER COMMAND...: root would follow a link that a node has put in the place of a file.
as_user() {
  node_user=$1
  shift
  if [ "$(id -u)" = "$(id -u "$node_user")" ]; then "$@"; else runuser -u "$node_user" -- "$@"; fi
}
