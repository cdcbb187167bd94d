#!/bin/sh
# Prints the lines for `MachineOwner`, with the kind first on each line.
# Arguments: those below. The script that includes this one gets the further ones.
set -eu
config=$1
record=$2
unit_files=$3 # separated by spaces
shift 3
cd /

# print_encoded KIND FILE
print_encoded() { [ ! -f "$2" ] || printf '%s %s\n' "$1" "$(base64 -w 0 "$2")"; }

print_encoded record "$record"
installed_config=$config
for file in $unit_files; do
  [ -f "$file" ] || continue
  printf 'unit_file %s\n' "$file"
  sed -n 's/^ExecStart=.* --out \([^ ]*\).*/unit_runs \1/p' "$file"
  sed -n 's/^User=/unit_user /p' "$file"
  folder=$(sed -n 's|^ExecStart=.* \([^ ]*\)/topology.yaml .*|\1|p' "$file")
  installed_config=${folder:-$installed_config}
done
printf 'config %s\n' "$installed_config"
print_encoded topology "$installed_config/topology.yaml"
print_encoded authority "$installed_config/certs/ca.crt"
find "$installed_config/started" -name 'hierfl-*' ! -name '*[[:cntrl:]]*' \
  -printf 'started_unit %f\n' 2>/dev/null || true
