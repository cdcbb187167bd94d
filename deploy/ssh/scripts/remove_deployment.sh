#!/bin/sh
# Removes units, keys, code and hierfl's venv, and with `purge` the results too. Data always stay.
# Prints `stopped UNIT`, `removed KIB PATH` and `kept KIND PATH`. It can be repeated.
# Arguments: those below, then the unit files.
set -eu
config=$1
venv=$2
state=$3
data=$4   # the folder of the nodes' data
python=$5 # the host's own interpreter, or empty
name=$6
purge=$7 # empty: the results stay
shift 7
cd /

# holds_data PATH: whether the data lie in it, also through a link.
holds_data() {
  case $(realpath -m "$data")/ in "$(realpath -m "$1")"/*) return 0 ;; esac
  case $data/ in "$1"/*) return 0 ;; esac
  return 1
}

# remove_paths LABEL PATH...: prints how much space that has freed.
remove_paths() {
  label=$1
  shift
  kib=
  for path; do
    [ -e "$path" ] || [ -L "$path" ] || continue
    if holds_data "$path"; then
      echo "kept data $path"
    else
      kib=$((${kib:-0} + $(du -sk "$path" | cut -f 1)))
      rm -rf --one-file-system "$path"
    fi
  done
  [ -z "$kib" ] || echo "removed $kib $label"
}

# remove_if_empty KIND FOLDER: a link or a disk that the owner has put there stays in any case.
remove_if_empty() {
  if [ -n "$(ls -A "$2" 2>/dev/null)" ]; then echo "kept $1 $2"; else rmdir "$2" 2>/dev/null || true; fi
}

remove_units() {
  units=$({
    ls "$config/started" "${1%/*}/multi-user.target.wants"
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
  rm -f "$@"
  systemctl daemon-reload
}

remove_config() {
  # Only a node's own data among the code have this mode.
  if [ -n "$(find "$config/code" -type f -perm 400 2>/dev/null)" ] && ! holds_data "$config/code"; then
    find "$config/code" \( ! -type d ! -perm 400 -o -type d -empty \) -delete
    set -- "$config/certs"
  else
    set -- "$config/certs" "$config/code"
  fi
  # The topology goes last, since it says whose files these are.
  remove_paths "$config" "$@" "$config/started" "$config/topology.yaml"
  remove_if_empty other "$config"
}

remove_venv() {
  # Only an installation by hierfl leaves these two.
  [ -e "$venv/package" ] || [ -e "$venv/installed" ] || return 0
  case $python in "$venv"/*)
    echo "kept python $venv"
    return 0
    ;;
  esac
  for path in "$venv"/* "$venv"/.[!.]*; do
    case ${path##*/} in
      bin | etc | include | lib | lib64 | man | share | pyvenv.cfg | .gitignore) set -- "$@" "$path" ;;
      pip-cache | incoming.* | package | installed) set -- "$@" "$path" ;;
      lost+found) ;;
      *)
        # Up to 0.10.0 there was no such mark, but a home or /usr/local has other folders.
        if [ "$path" = "$venv/not-made-by-hierfl" ] || { [ -d "$path" ] && ! holds_data "$path"; }; then
          echo "kept venv $venv"
          return 0
        fi
        ;;
    esac
  done
  remove_paths "$venv" "$@"
  remove_if_empty other "$venv"
}

remove_results() {
  set -- "$state/runs/$name"
  for path in "$state/runs/$name"-*; do
    if echo "${path#"$state/runs/$name"}" | grep -qxE -e '-[0-9a-f]{8}(\.earlier-[0-9]+)?'; then
      set -- "$@" "$path"
    fi
  done
  # A privacy ledger belongs to the data: without it, their budget could be spent again.
  for path in "$state"/nodes/* "$state"/nodes/.[!.]* "$state"/work/*/* "$state"/work/*/.[!.]*; do
    case $path in
      "$state"/nodes/*.privacy.json) ;;
      "$state"/work/*/data) [ ! -L "$path" ] || rm "$path" ;;
      *) set -- "$@" "$path" ;;
    esac
  done
  remove_paths "$state" "$@"
  rmdir "$state"/work/* "$state/work" "$state/nodes" "$state/runs" 2>/dev/null || true
}

remove_units "$@"
remove_config
remove_venv
if [ -n "$purge" ]; then
  remove_results
  remove_if_empty rest "$state"
else
  for folder in runs nodes work; do
    [ -z "$(ls -A "$state/$folder" 2>/dev/null)" ] || echo "kept $folder $state/$folder"
  done
fi
[ -z "$(ls -A "$data" 2>/dev/null)" ] || echo "kept data $data"
