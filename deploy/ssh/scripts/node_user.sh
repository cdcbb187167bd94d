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
    ! id -nG "$1" 2>/dev/null | tr ' ' '\n' | grep -qx video
}

# prepare_user USER HOME
prepare_user() {
  create_user "$1" "$2"
  if lacks_firmware_group "$1"; then usermod --append --groups video "$1"; fi
}
