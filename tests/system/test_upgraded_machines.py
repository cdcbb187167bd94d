"""`hierfl deploy --apply` upgrades machines of 0.12.0 in mid-run, over sshd and systemd."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from hierfl.version import __version__
from tests.released.history import unpack_release
from tests.support.machines.lab_federation import Federation, by_host
from tests.support.machines.lab_package import pin_installed_torch
from tests.support.machines.machines import Lab, Machine, why_not

pytestmark = [
    pytest.mark.system,
    pytest.mark.slow,
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
]

RELEASE_COMMIT = "ddcee3c6"
CHAIN = {"hub": ["cloud"], "kitchen": ["east"], "attic": ["east-0"]}
RUNS = "var/lib/hierfl/runs"
SAVED_ROUNDS = 2

NETWORK = """
import itertools, threading
import hierfl
from torch import nn

calls = itertools.count()

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.LazyLinear(16)
        self.last = nn.LazyLinear(10)

    def forward(self, inputs):
        if self.training and hierfl.__version__ == "0.12.0" and next(calls) > 14:
            threading.Event().wait()
        return self.last(self.first(inputs.flatten(1)).relu())
"""
"""Holds up the run of 0.12.0 after `SAVED_ROUNDS` rounds or one more, until the upgrade."""


def list_top_level_files(machine: Machine) -> set[str]:
    """Return the names of hierfl's packages and files among a machine's installed packages."""
    return {path.name for path in machine.root.glob("opt/hierfl/lib/*/site-packages/*hierfl*")}


def wait_for_log(machine: Machine, unit: str, text: str) -> None:
    machine.wait("journalctl", "--quiet", "--unit", unit, "--grep", text)


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("repeat", [{"every": "24h"}, None])
def test_the_run_goes_on_from_its_saved_rounds(tmp_path, tmp_path_factory, repeat) -> None:
    """One machine is switched off during the upgrade, and comes back with 0.12.0."""
    with Lab(tmp_path, [*CHAIN]) as lab:
        hub, kitchen, attic = lab.machines.values()
        federation = Federation(lab, tmp_path, CHAIN)
        federation.tree |= {"name": "shelf", "model": "nets:Net"}
        federation.tree["algorithm"] |= {"name": "hier-signsgd", "rounds": 6}
        federation.write()
        (tmp_path / "nets.py").write_text(NETWORK)
        expected_model = federation.memory()
        # No name: the run must keep the default of 0.12.0.
        federation.tree |= {"repeat": repeat, "algorithm": {"rounds": 6, "edge_steps": 4}}
        federation.write()
        constraints = f"--constraints={pin_installed_torch(tmp_path)}"

        lab.release_python = unpack_release(RELEASE_COMMIT, tmp_path_factory).python
        federation.apply(constraints)
        lab.release_python = None
        count_rounds = f"find /{RUNS} -name metrics.jsonl -exec cat {{}} + | wc -l"
        hub.wait("sh", "-c", f"[ $({count_rounds}) -ge {SAVED_ROUNDS} ]")
        (metrics,) = (hub.root / RUNS).rglob("metrics.jsonl")
        run = metrics.parent
        saved_rounds = metrics.read_text().splitlines()[:SAVED_ROUNDS]
        stored_config = (run / "config.yaml").read_text()
        assert "release: 0.12.0" in stored_config
        assert "hierfl_former_names.pth" in list_top_level_files(attic)

        results = tmp_path / "results"
        look_after_machines_before_upgrade(federation, results)

        attic.switch_off()
        upgrade = federation.deploy("--apply", constraints)
        assert "1 of 3 hosts failed: attic" in upgrade.stderr, upgrade
        assert "hierfl-cloud restarted" in by_host(upgrade.stdout)["hub"]
        assert "another run" not in upgrade.stdout
        attic.switch_on()
        attic.wait("systemctl", "is-active", "--quiet", "lab-sshd")
        wait_for_log(kitchen, "hierfl-edge@east", "upgrade hierfl on the machine of 'east-0'")
        status = federation.deploy("status", "--check")
        assert status.returncode == 1 and "hierfl 0.12.0 is on attic" in status.stdout, status

        told = federation.apply(constraints)
        assert told["hub"] == told["kitchen"] == ["nothing to change"]
        hub.wait("test", "-s", f"/{run.relative_to(hub.root)}/summary.json")
        assert [*(hub.root / RUNS).rglob("config.yaml")] == [run / "config.yaml"]
        assert (run / "config.yaml").read_text() == stored_config
        assert metrics.read_text().splitlines()[:SAVED_ROUNDS] == saved_rounds
        assert json.loads((run / "summary.json").read_text())["model_sha256"] == expected_model
        wait_for_log(hub, "hierfl-cloud", "hierfl 0.12.0 has saved this run up to round")
        for machine in lab.machines.values():
            assert list_top_level_files(machine) == {"hierfl", f"hierfl-{__version__}.dist-info"}

        assert federation.apply(constraints) == {host: ["nothing to change"] for host in CHAIN}
        status = federation.deploy("status", "--check")
        assert status.returncode == 0 and "finished, round 6 of 6" in status.stdout, status
        federation.deploy("fetch", "--out", str(results)).check_returncode()
        assert [*results.glob("*/summary.json")] == [results / "1/summary.json"]
        train_again_and_purge(federation, hub, run)


def look_after_machines_before_upgrade(federation: Federation, results: Path) -> None:
    """Check that `status` and `fetch` work, and that `train` asks for the upgrade."""
    status = federation.deploy("status", "--check")
    assert status.returncode == 0 and "hierfl 0.12.0 is on hub" in status.stdout, status
    assert "running, round" in status.stdout
    federation.deploy("fetch", "--out", str(results)).check_returncode()
    assert (results / "1/latest.safetensors").exists()
    refused = federation.deploy("train")
    assert refused.returncode == 2 and "--apply" in refused.stderr, refused


def train_again_and_purge(federation: Federation, hub: Machine, run: Path) -> None:
    """Train once more, beside the upgraded run, and then purge both runs."""
    again = federation.deploy("train", "--fresh")
    assert again.returncode == 0, again
    runs = {file.parent for file in (hub.root / RUNS).rglob("summary.json")}
    other_name = "2" if federation.tree["repeat"] else f"{run.name}.earlier-1"
    assert runs == {run, run.with_name(other_name)}
    summaries = [json.loads((folder / "summary.json").read_text()) for folder in runs]
    assert {summary["algorithm"] for summary in summaries} == {"hier-signsgd", "ef-muon"}
    federation.deploy("remove", "--purge", "--yes").check_returncode()
    assert not (hub.root / RUNS).exists()
