"""A host for `hierfl deploy` in a folder of this machine, with stand-ins for ssh and systemd."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from hierfl.config import Cloud, Config, Edge
from hierfl.deploy.ssh import fleet as fleet_module
from hierfl.deploy.ssh import journal, units
from hierfl.deploy.ssh.inventory import HostPaths, InventoryHost

CONFIG = Config(cloud=Cloud(address="127.0.0.1:4700"), edges=(Edge(name="east", devices=("pi",)),))
PROGRAMS = {
    "ssh": 'for last; do :; done; exec sh -c "$last"',
    "systemctl": 'echo "$*" >> "$(dirname "$0")/systemctl.log"; echo yes',
    "journalctl": "",
    "stat": 'echo "$*" >> "$(dirname "$0")/stat.log"; PATH=/usr/bin:/bin exec stat "$@"',
}


def make_local_host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> InventoryHost:
    programs = tmp_path / "bin"
    programs.mkdir()
    for name, text in PROGRAMS.items():
        (programs / name).write_text(f"#!/bin/sh\n{text}\n")
        (programs / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{programs}:{os.environ['PATH']}")
    for module in (units, fleet_module):
        monkeypatch.setattr(module, "SYSTEMD_UNIT_FOLDER", str(tmp_path))
    monkeypatch.setattr(journal, "PI_VOLATILE_FILE", str(tmp_path / "volatile.conf"))
    monkeypatch.setattr(journal, "SETTINGS_FILE", str(tmp_path / "journald" / "hierfl.conf"))
    places = {name: str(tmp_path / name) for name in ("venv", "config", "state")}
    return InventoryHost(name="here", nodes=("pi",), user="nobody", paths=HostPaths(**places))
