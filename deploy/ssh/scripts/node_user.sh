#!/bin/sh
# Functions for the user as whom the nodes run.

# create_user USER HOME
create_user() {
  id -u "$1" >/dev/null 2>&1 ||
    useradd --system --no-create-home --home-dir "$2" --shell /usr/sbin/nologin "$1"
}

# lacks_firmware_group USER: whether this is a Raspberry Pi whose sensors the user cannot read.
lacks_firmware_group() {
  stat -c %G /dev/vcio_gencmd /dev/vcio 2>/dev/null | grep -qx video &&
    ! id -nGz "$1" 2>/dev/null | grep -qxz video
}

# prepare_user USER HOME
prepare_user() {
  create_user "$1" "$2"
  if lacks_firmware_group "$1"; then usermod --append --groups video "$1"; fi
}

# explain_failed_start USER PYTHON: fails with the cause, which systemd tells only its journal.
explain_failed_start() {
  if runuser -u "$1" -- "$2" -c '' >/dev/null; then
    journalctl --unit 'hierfl-*' --lines 5 --no-pager --output cat >&2 || true
    echo "systemd cannot start a node; see journalctl on this host" >&2
  else
    echo "the user $1 cannot run $2: let it read that file and enter the folders above it" >&2
  fi
  exit 1
}
