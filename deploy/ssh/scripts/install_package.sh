#!/bin/sh
# Installs all dependencies into a venv, then hierfl itself, even if its version has not changed.
# Input: a tar archive of the folder `package`. Output: what venv and pip print.
set -eu
venv=$1
wheel=$2
wheel_with_extras=$3
fingerprint=$4
package=$venv/package
cd /
export TMPDIR=/var/tmp # Debian 13 has /tmp in memory, where PyTorch may not fit
export PIP_CACHE_DIR="$venv/pip-cache" PYTHONUNBUFFERED=1

pip_install() {
  "$venv/bin/python" -m pip install --progress-bar off --disable-pip-version-check "$@"
}

install_all() {
  # A venv lacks pip if its creation was interrupted, or the machine has another Python now.
  "$venv/bin/python" -m pip --version >/dev/null 2>&1 || python3 -m venv "$venv"
  set -- -c "$package/constraints.txt" -r "$package/requirements.txt" "$wheel_with_extras"
  if [ ! -f "$package/preferences.txt" ] || ! pip_install "$@" -c "$package/preferences.txt"; then
    pip_install "$@"
  fi
  pip_install --quiet --force-reinstall --no-deps "$wheel"
  rm -rf "$PIP_CACHE_DIR"
  # pip keeps what was installed under a strict umask. A pip.conf, with its passwords, stays closed.
  for part in "$venv/bin" "$venv"/lib* "$venv/pyvenv.cfg"; do
    [ ! -e "$part" ] || [ -e "$venv/not-made-by-hierfl" ] || chmod -R go+rX "$part"
  done
  sync -f "$venv"
  echo "$fingerprint" > "$venv/installed"
}

# The input is read before the lock is taken, which a dead connection would hold for hours.
mkdir -p "$venv"
# `hierfl deploy remove` must leave a folder that had the owner's files before hierfl came.
if [ ! -e "$package" ] && [ ! -e "$venv/installed" ] &&
  [ -n "$(find -H "$venv" -mindepth 1 -maxdepth 1 ! -name 'incoming.*' ! -name lost+found)" ]; then
  : > "$venv/not-made-by-hierfl"
fi
incoming=$(mktemp -d "$venv/incoming.XXXXXX")
trap 'rm -rf "$incoming"' EXIT
tar -xpf - -C "$incoming"

# An interrupted command's installation may still be running.
exec 9<"$venv"
flock 9
# The stamp goes first and comes last, so that a partial installation never looks complete.
rm -rf "$venv/installed" "$package"
mv "$incoming/package" "$package"
# The second cat reads on after a lost connection, so that pip does not die within a package.
install_all 2>&1 | { cat || cat >/dev/null; }
[ -s "$venv/installed" ]
