#!/bin/sh
# Prints the state of a deployment for `HostSurvey`, with the kind first on each line.
# Arguments: those of print_owner.sh, those below, then the services.
set -eu
. ./deployed.sh
. ./print_owner.sh
python=$1
nodes=$2 # the nodes' state folder; empty: their models are left out
cloud_unit=$3 # empty: the run folder is the given one, even if the cloud's unit names another
runs=$4       # empty: this host has no cloud
read_names=$5 # the files of a run whose content is printed, separated by spaces
seen_names=$6 # the same for the files of which only the time is printed
interval_s=$7 # 0: once
shift 7

print_unit() {
  properties=$(systemctl show --property=LoadState,ActiveState,SubState,Result,NRestarts \
    --property=ExecMainStatus,ExecMainStartTimestampMonotonic,UnitFileState "$1")
  echo "$properties" | sed "s/^/unit $1 /"
  [ ! -f "$config/started/${1%.service}" ] || echo "unit $1 Deployed=yes"
  if echo "$properties" | grep -qE '^(NRestarts=[1-9]|Result=[^s]|Result=s[^u])'; then
    journalctl --unit "$1" --lines 400 --no-pager --output cat 2>/dev/null |
      cut -c 1-500 | sed "s/^/log $1 /"
  fi
}

# print_file KIND NAME FILE: the content is left out for the kind `seen`.
print_file() {
  [ -f "$3" ] && changed=$(stat -c %Y "$3" 2>/dev/null) || return 0
  content=
  [ "$1" = seen ] || content=$(base64 -w 0 "$3" 2>/dev/null) || return 0
  printf '%s\n' "$1 $changed $2 $content"
}

# Prints the last three runs, the one whose model is in use, and the last one that has failed.
select_runs() {
  count=0
  has_model=
  has_failure=
  for run in $(list_numbered_runs "$folder" | tac); do
    count=$((count + 1))
    is_selected=$((count <= 3))
    summary=$folder/$run/summary.json
    if [ -z "$has_model" ] && [ -s "$summary" ] && ! grep -q '"worse_than_former": *{' "$summary"; then
      has_model=1
      is_selected=1
    fi
    for failure in "$folder/$run"/logs/*failure.txt; do
      if [ -z "$has_failure" ] && [ -f "$failure" ]; then
        has_failure=1
        is_selected=1
      fi
    done
    [ "$is_selected" = 0 ] || echo "$run"
  done
  [ "$count" != 0 ] || echo .
}

print_runs() {
  # The cloud's unit knows best, since --set or an edit may have changed the folder.
  folder=$(sed -n 's/^ExecStart=.* --out \([^ ]*\).*/\1/p' "$cloud_unit" 2>/dev/null | grep . ||
    echo "$runs")
  echo "runs $folder"
  for run in $(select_runs); do
    # Before the files: a run that ends meanwhile must not look as if its cloud had died.
    lock=$folder/$run/.lock
    if [ -f "$lock" ] && ! flock --shared --nonblock "$lock" true; then echo "locked $run"; fi
    stat -c 'changed %Y' "$folder/$run" 2>/dev/null || true
    for name in $read_names; do print_file read "$run/$name" "$folder/$run/$name"; done
    for name in $seen_names; do print_file seen "$run/$name" "$folder/$run/$name"; done
  done
}

print_models() {
  for model in "$nodes"/*.model "$nodes"/*.kept-*; do
    case ${model##*/} in *[!A-Za-z0-9._-]*) continue ;; esac # no node has such a name
    description=$model/common.model/model.json
    [ -f "$description" ] || description=$model/model.json
    print_file model "${model##*/}" "$description"
  done
  print_file model start_from "$config/code/start_from.json"
}

# systemd's times stand still while a machine sleeps, but /proc/uptime goes on. No shell tool reads
# the monotonic clock. Without Python, which every node needs, the difference does not matter.
read_slept_s() {
  for interpreter in "$python" python3; do
    "$interpreter" -IS -c 'from time import *
print(clock_gettime(CLOCK_BOOTTIME) - monotonic())' 2>/dev/null | grep -x '[0-9.e-]*' && return
  done
  echo 0
}

slept_s=$(read_slept_s)
[ -z "$runs" ] || print_encoded zone /etc/localtime
while :; do
  for service; do print_unit "$service"; done
  [ -z "$runs" ] || print_runs
  [ -z "$nodes" ] || print_models
  # When nobody reads any longer, this line ends the loop.
  echo "now $(date '+%s %z') $(cut -d ' ' -f 1 /proc/uptime) $slept_s"
  [ "$interval_s" != 0 ] || break
  sleep "$interval_s"
done
