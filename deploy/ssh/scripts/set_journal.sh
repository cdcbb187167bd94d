#!/bin/sh
# set_journal.sh FILE MIB: keeps so much of the journal on the disk; 0 removes that setting.
set -eu
file=$1
mib=$2

if [ "$mib" = 0 ]; then
  rm -f "$file"
  systemctl restart systemd-journald.service
else
  mkdir -p "${file%/*}"
  printf '%s\n' '[Journal]' Storage=persistent "SystemMaxUse=${mib}M" > "$file"
  systemctl restart systemd-journald.service
  journalctl --flush
fi
