#!/bin/sh
# Prints the lines of `TrialMonitor.handle`, and renews the claim, until the nodes have ended.
# Between two heartbeats the loop starts only `sleep`, since the machine is being measured.
# Arguments: the common ones, those below, then the nodes.
set +e -u
. ./trial_common.sh
folder=$1
output=$2 # the cloud's standard output
metrics=$3
shift 3

[ -f "$output" ] || output=/dev/null
exec 3<"$output"
nodes=$*
tick=0
unfinished_line=
while [ -n "$nodes" ]; do
  running=
  ended=
  for node in $nodes; do
    if [ -d "$runtime-$owner-$node" ]; then running="$running $node"; else ended="$ended $node"; fi
  done
  nodes=$running

  while IFS= read -r part <&3; do
    printf 'output %s\n' "$unfinished_line$part"
    unfinished_line=
  done
  unfinished_line=$unfinished_line$part

  if [ $((tick % 10)) = 0 ] || [ -n "$ended" ]; then
    echo "rounds $(wc -l 2>/dev/null < "$metrics")" || exit
    renew_claim
  fi
  [ -z "$ended" ] || print_fault "$folder"
  for node in $ended; do
    printf 'exit %s %s\n' "$node" "$(head -c 80 "$folder/exits/$node" 2>/dev/null | head -n 1)"
  done
  tick=$((tick + 1))
  [ -z "$nodes" ] || sleep 0.5
done
