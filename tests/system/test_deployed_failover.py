"""The files and units that `hierfl deploy` installs suffice for a device to change its edge."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from hierfl.deploy.ssh import units
from hierfl.deploy.ssh.apply import apply_desired_state
from hierfl.deploy.ssh.desired_state import DesiredHostState
from hierfl.deploy.ssh.inventory import HostPaths
from hierfl.deploy.ssh.ssh import RemoteShell
from hierfl.planning.plan import resolve_config
from hierfl.shipping.project_files import list_project_files
from tests.support.nodes.failover_site import WAIT_S, open_site
from tests.support.nodes.harness import ENVIRONMENT, metrics, summary

pytestmark = [
    pytest.mark.system,
    pytest.mark.slow,
    pytest.mark.timeout(4 * WAIT_S),
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to users"),
]

TOPOLOGY = """
model: linear
data: {dataset: "tiny:load"}
algorithm: {name: ef-muon, rounds: 40, edge_steps: 4}
failover: {after: 2}
cloud: {address: PORT}
edges:
- {name: east, address: PORT, devices: [a]}
- {name: west, address: PORT, devices: [b]}
"""


def start_unit(unit_file, node, log):
    """Start a node with the command and the working directory of its systemd unit."""
    settings = dict(re.findall(r"^(\w+)=(.*)$", unit_file.read_text(), re.MULTILINE))
    with log.open("ab") as stream:
        return subprocess.Popen(
            shlex.split(settings["ExecStart"].replace("%i", node)),
            cwd=settings["WorkingDirectory"],
            stdout=stream,
            stderr=stream,
            stdin=subprocess.DEVNULL,
            env=ENVIRONMENT,
            start_new_session=True,
        )


def test_a_deployed_device_fails_over(host, tmp_path, monkeypatch):
    """Each node has a machine of its own: a folder that gets its files through the mock of ssh."""
    workstation = tmp_path / "workstation"
    workstation.mkdir()
    monkeypatch.setattr(sys, "path", [*sys.path])
    for module in ("paced", "tiny"):  # the topology's own modules
        monkeypatch.setitem(sys.modules, module, None)
        monkeypatch.delitem(sys.modules, module)
    with open_site(workstation) as site:
        site.configure(TOPOLOGY)
        config = resolve_config(site.config)
        code = list_project_files(config).read_files()
        machines = {}
        for node in config.tree.roles:
            root = tmp_path / node
            root.mkdir()
            paths = HostPaths(**{name: str(root / name) for name in ("venv", "config", "state")})
            keys = {"nodes": (node,), "paths": paths, "user": "root", "python": sys.executable}
            machine = machines[node] = host.model_copy(update=keys)
            monkeypatch.setattr(units, "SYSTEMD_UNIT_FOLDER", str(root))
            desired = DesiredHostState(config, machine, code)
            apply_desired_state(RemoteShell(machine, None), desired, print)
            if node == "cloud":
                site.run = Path(desired.run_folder)
        assert sorted(os.listdir(machines["a"].paths.certs)) == ["a.crt", "a.key", "ca.crt"]

        (workstation / "certs").rename(workstation / "locked-away")
        slow = Path(machines["b"].paths.code, "slow")
        slow.touch()
        for node in machines:
            (unit_file,) = (tmp_path / node).glob("*.service")
            site.running[node] = start_unit(unit_file, node, workstation / f"{node}.log")
        site.wait_for_round(lambda line: line["quorum"] == {"east": 1, "west": 1})
        site.send("east", signal.SIGKILL)
        site.wait_for_round(lambda line: line.get("away") == {"a": "west"})
        slow.unlink()
        assert site.running["a"].wait(WAIT_S) == 0, site.read("a.log")
        site.wait((site.run / "summary.json").exists)
    assert metrics(site.run)[-1]["quorum"] == {"west": 2}
    model = json.loads(Path(machines["a"].paths.state, "nodes/a.model/model.json").read_text())
    assert model["model_sha256"] == summary(site.run)["model_sha256"]
