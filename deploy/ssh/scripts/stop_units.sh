#!/bin/sh
# stop_units.sh CONFIG UNIT_FOLDER: stops and disables all nodes, and prints `stopped UNIT` for each.
set -eu
cd /
units=$({
  ls "$1/started" "$2/multi-user.target.wants"
  systemctl list-units --all --plain --no-legend --full
} 2>/dev/null | grep -oE '^hierfl-(cloud|(edge|device)@[^ ]+)(\.service|$)' |
  sed 's/\.service$//' | sort -u)
for unit in $units; do
  systemctl disable --quiet "$unit.service" 2>/dev/null || true
  # The code 5 means a unit whose file an interrupted removal has deleted.
  systemctl stop "$unit.service" || [ $? = 5 ]
  systemctl reset-failed "$unit.service" 2>/dev/null || true
  echo "stopped $unit"
done
