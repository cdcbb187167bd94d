#!/bin/sh
# Stops the nodes of all trials and removes their folders, unless a command is still using them.
# Prints `busy WHO`, or lines `stopped NODE`, `removed KIB FOLDER`, `disk FOLDER` and `kept FOLDER`.
# Arguments: the common ones, and those below.
set -eu
. ./trial_common.sh
lease_s=$1
unit_files=$2  # the unit files of a deployment, separated by spaces
named_paths=$3 # the same for the paths that the hosts file names

# is_needed FOLDER: whether the hosts file or a deployment names a path in the folder.
is_needed() {
  case " $named_paths " in *" $1/"* | *" $1 "*) return 0 ;; esac
  for file in $unit_files; do
    [ -f "$file" ] || continue
    if grep -qsF "$1/" "$file" "$(find_deployed_topology "$file")"; then return 0; fi
  done
  return 1
}

lock
if is_claimed_by_other && is_holder_alive "$lease_s"; then exit_as_busy; fi
for node in "$runtime"-*; do
  if [ -d "$node" ]; then echo "stopped ${node#"$runtime"-*-}"; fi
done
systemctl stop "$units-*"

for folder in "$trials" "$config" "$venv"; do
  [ -e "$folder" ] || continue
  if is_needed "$folder"; then
    echo "kept $folder"
  elif [ -L "$folder" ] || mountpoint -q "$folder"; then
    # The owner has put another disk here, which may have other files too.
    find -H "$folder" -mindepth 1 -maxdepth 1 -regextype posix-extended \
      -regex '.*/([0-9a-f]{8}-[0-9a-f]{12}|copied-data)' -exec rm -rf --one-file-system {} +
    echo "disk $folder"
  else
    kib=$(du -sk "$folder" | cut -f 1)
    rm -rf --one-file-system "$folder"
    echo "removed $kib $folder"
  fi
done
rm -f "$claim.started" "$claim.probe" "$claim"
