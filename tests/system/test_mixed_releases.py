"""Nodes of the release before take part in a run of this one, and the other way round.

Nobody updates forty machines at once. The earlier release is taken from its commit.
"""

from __future__ import annotations

import random
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import IO

import pytest

from hierfl.runs.node_table import read_node_table
from tests.released.history import COMMITS, Release, unpack_release
from tests.support.machines.ports import reserve_ports
from tests.support.nodes.harness import ENVIRONMENT, hierfl, summary

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]

LIMIT_S = 300

FORMER_SPLIT = "--set=data.split=shuffled"
"""Makes nodes of this release hold out the same rows as nodes of earlier releases."""

TOPOLOGY = """
task: regression
model: linear
data:
  root: "{{name}}"
  dataset: {{csv: {{target: heat}}}}
  partition: {{kind: own}}
  validation: 0.2
algorithm: {{edge_steps: 3, rounds: 3, batch_size: 16}}
cloud: {{address: "127.0.0.1:{}"}}
edges:
  - {{name: kitchen, address: "127.0.0.1:{}", devices: [pi-1, pi-2]}}
  - {{name: hall, address: "127.0.0.1:{}", devices: [pi-3, pi-4]}}
"""
"""Its gradients are never exactly 0, whose sign is another in the earlier release."""


@pytest.fixture(params=COMMITS)
def before(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Release:
    return unpack_release(request.param, tmp_path_factory)


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a folder with a topology and the data of its devices."""
    folder, draw = tmp_path_factory.mktemp("federation"), random.Random(1)
    (folder / "topology.yaml").write_text(TOPOLOGY.format(*reserve_ports(3)))
    for name in ("pi-1", "pi-2", "pi-3", "pi-4"):
        (folder / name).mkdir()
        rows = [[draw.gauss(0, 1) for _ in range(3)] for _ in range(60)]
        lines = ["light,soil,heat", *(",".join(f"{value:.3f}" for value in row) for row in rows)]
        (folder / name / "rows.csv").write_text("\n".join(lines))
    return folder


@pytest.fixture(scope="module")
def model(federation: Path) -> str:
    """Return the hash of the last model where all nodes are of this release."""
    done = hierfl(
        "run",
        "topology.yaml",
        "--set",
        "runtime=memory",
        FORMER_SPLIT,
        "--out",
        "all",
        cwd=federation,
        timeout=LIMIT_S,
    )
    assert done.returncode == 0, done.stderr
    return str(summary(federation / "all")["model_sha256"])


@pytest.mark.parametrize("cloud", ["earlier", "present"])
def test_releases_end_with_the_same_model(
    cloud: str, before: Release, federation: Path, model: str
) -> None:
    """Each edge has a device of each release, and the cloud an edge of each."""
    pythons = {"earlier": str(before.python), "present": sys.executable}
    knows_split = before.commit not in COMMITS[:3]
    out = f"{cloud}-{before.commit}"
    nodes = {
        f"cloud topology.yaml --out {out}": cloud,
        "edge topology.yaml --name kitchen": "earlier",
        "edge topology.yaml --name hall": "present",
        "device topology.yaml --name pi-1 --name pi-3": "earlier",
        "device topology.yaml --name pi-2 --name pi-4": "present",
    }
    environment = {key: value for key, value in ENVIRONMENT.items() if key != "PYTHONPATH"}
    with ExitStack() as stack:
        processes: list[tuple[subprocess.Popen[bytes], IO[str]]] = []
        for command, release in nodes.items():
            log = stack.enter_context((federation / f"{len(processes)}.log").open("w+"))
            options = [FORMER_SPLIT] if release == "present" or knows_split else []
            process = subprocess.Popen(
                [pythons[release], "-m", "hierfl", *command.split(), *options],
                cwd=federation,
                env=environment,
                stdout=log,
                stderr=subprocess.STDOUT,
            )
            stack.callback(process.kill)
            processes.append((process, log))
        for process, said in processes:
            code = process.wait(LIMIT_S)
            said.seek(0)
            assert code == 0, said.read()
    made = summary(federation / out)
    assert made["model_sha256"] == model and not any(made["faults"].values())
    if before.commit in COMMITS[COMMITS.index("73caa65e") :]:  # these measure their nodes
        known = dict.fromkeys(["cloud", "hall", "kitchen", "pi-1", "pi-2", "pi-3", "pi-4"], True)
    elif cloud == "present":
        # Nothing is known of the devices below an earlier edge, and little of earlier nodes.
        known = {"cloud": True, "hall": True, "kitchen": False, "pi-3": False, "pi-4": True}
    else:
        known = {}
    rows = read_node_table(federation / out / "nodes.csv")
    assert {row.node: bool(row.memory) for row in rows} == known
