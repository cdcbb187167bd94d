#!/bin/sh
# Functions that delete what `remove.py` has chosen. Data always stay.
# They print `removed KIB LABEL` and `kept KIND PATH`.
set -eu
data=$1   # the folder of the nodes' data
python=$2 # the host's own interpreter, or empty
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
  # shellcheck disable=SC2016
  { for path; do
    if [ -d "$path" ] && holds_data "$path"; then
      printf 'kept data %s\n' "$data" >&3
    elif [ -e "$path" ] || [ -L "$path" ]; then
      printf '%s\0' "$path"
    fi
  done | xargs -0 -r sh -c 'kib=$(du -skc "$@" | tail -n 1 | cut -f 1)
    rm -rf --one-file-system "$@" && echo "removed $kib $0"' "$label"; } 3>&1
}

# remove_empty_folders FOLDER...: a disk that the owner has mounted there stays in any case.
remove_empty_folders() {
  for folder; do rmdir "$folder" 2>/dev/null || true; done
}

# remove_venv FOLDER: leaves the folder itself.
remove_venv() {
  venv=$1
  shift
  # Only an installation by hierfl leaves these.
  [ -e "$venv/package" ] || [ -e "$venv/installed" ] || return 0
  case $python in "$venv"/*)
    echo "kept python $venv"
    return 0
    ;;
  esac
  for path in "$venv"/* "$venv"/.[!.]*; do
    case ${path##*/} in
      bin | etc | include | lib | lib64 | man | share | pyvenv.cfg | .gitignore) set -- "$@" "$path" ;;
      pip-cache | incoming.* | lost+found | package | installed) ;;
      *)
        # Without the mark, other folders show that this is no venv, but a home or /usr/local.
        if [ "$path" = "$venv/not-made-by-hierfl" ] || { [ -d "$path" ] && ! holds_data "$path"; }; then
          echo "kept venv $venv"
          return 0
        fi
        ;;
    esac
  done
  # The marks go last, so that an interrupted removal can be repeated.
  remove_paths "$venv" "$@" "$venv/pip-cache" "$venv"/incoming.* "$venv/installed" "$venv/package"
}

print_kept_data() {
  [ -z "$(ls -A "$data" 2>/dev/null)" ] || printf 'kept data %s\n' "$data"
}
