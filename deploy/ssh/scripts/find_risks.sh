#!/bin/sh
# Prints what a machine does behind its owner's back, for host_risks.py, and changes nothing:
#   risk_state tmpfs|ramfs|overlay   the state folder is lost at a reboot
#   risk_wifi UUID|- INTERFACE       power saving is on; the UUID is NetworkManager's connection
#   risk_iw PATH                     where `iw` is
# Argument: the state folder, which need not exist. `hierfl doctor` runs this script without root.

is_in_memory() {
  case $(stat -f -c %T "$1") in
    tmpfs | ramfs) return 0 ;;
  esac
  return 1
}

# A container's root is an overlay too, but its upper layer is on a disk, or out of sight.
has_upper_layer_in_memory() {
  # Up to OS 11, raspi-config hides the upper layer, and only the kernel's arguments show it.
  if [ "$(stat -c %m "$1")" = / ] && grep -qw boot=overlay /proc/cmdline; then return 0; fi
  upper=$(findmnt -n -o OPTIONS -T "$1" | tail -n 1 | sed -n 's/.*,upperdir=\([^,]*\).*/\1/p')
  [ -n "$upper" ] && is_in_memory "$upper"
}

print_state_risk() {
  folder=$(realpath -m -- "$1")
  while [ -n "$folder" ] && [ ! -e "$folder" ]; do folder=${folder%/*}; done
  folder=${folder:-/}
  if is_in_memory "$folder"; then
    echo "risk_state $(stat -f -c %T "$folder")"
  elif [ "$(stat -f -c %T "$folder")" = overlayfs ] && has_upper_layer_in_memory "$folder"; then
    echo "risk_state overlay"
  fi
}

print_wifi_risks() {
  iw=$(command -v iw) || return 0
  printf 'risk_iw %s\n' "$iw"
  iw dev | sed -n 's/^[[:space:]]*Interface //p' | while read -r interface; do
    iw dev "$interface" get power_save | grep -q 'Power save: on' || continue
    # A Pi on a cable has the setting too, but sends nothing over Wi-Fi.
    if iw dev "$interface" link | grep -q '^Not connected'; then continue; fi
    # A connection's name can be any text, and two connections can share it.
    uuid=$(nmcli --escape no -g UUID,DEVICE connection show --active | while read -r line; do
      if [ "${line#*:}" = "$interface" ]; then printf %s "${line%%:*}"; fi
    done)
    printf 'risk_wifi %s %s\n' "${uuid:--}" "$interface"
  done
}

# The subshell keeps these settings from a script that follows. A missing program is no error.
(
  set +e
  export LC_ALL=C PATH="$PATH:/usr/sbin:/sbin"
  print_state_risk "$1"
  print_wifi_risks
) </dev/null 2>/dev/null || true
