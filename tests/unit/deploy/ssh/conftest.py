"""The host on which the tests of sweeps run their trials, and the machines of a deployment."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
import yaml

from hierfl.deploy.ssh import ssh, units
from hierfl.deploy.ssh.trials import machine
from tests.unit.deploy.ssh.shelf import Shelf
from tests.unit.deploy.ssh.trial_host import PROGRAMS, TREE
from tests.unit.run_folders import write_run


@pytest.fixture
def lab(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The host's folder; the current one has tree.yaml and hosts.yaml."""
    lab = tmp_path / "lab"
    for name in ("bin", "run", "units"):
        (lab / name).mkdir(parents=True)
    for name, text in PROGRAMS.items():
        (lab / "bin" / name).write_text(f"#!/bin/sh\n{text}\n")
        (lab / "bin" / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{lab / 'bin'}:{os.environ['PATH']}")
    monkeypatch.setenv("LAB", str(lab))
    monkeypatch.setattr(units, "SYSTEMD_UNIT_FOLDER", str(lab / "units"))
    monkeypatch.setattr(machine, "RUNTIME_FOLDER", str(lab / "run"))
    monkeypatch.setattr("hierfl.experiments.search.write_sweep_plot", lambda *_: "")
    monkeypatch.setattr("hierfl.experiments.comparison.write_comparison_plot", lambda *_: "")
    monkeypatch.setattr(ssh, "RETRY_DELAYS_S", (0.01, 0.01))
    write_run(lab / "result", [0.5, 0.9])
    host = {
        "name": "hub",
        "nodes": ["cloud", "a", "a-0", "a-1"],
        "user": "nobody",
        "python": str(lab / "bin" / "python"),
        "paths": {name: str(lab / name) for name in ("venv", "config", "state")},
    }
    (tmp_path / "hosts.yaml").write_text(yaml.dump({"hosts": [host], "reconnect_timeout": 0.1}))
    (tmp_path / "tree.yaml").write_text(TREE)
    monkeypatch.chdir(tmp_path)
    return lab


@pytest.fixture
def shelf(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Shelf:
    return Shelf(tmp_path, monkeypatch)
