"""Batch sizes by device, and the advice on slow devices, with real processes."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from itertools import pairwise
from pathlib import Path

import pytest

from hierfl import Classification
from hierfl.runs.node_table import read_node_table
from tests.support.nodes.harness import TINY, hierfl, metrics, summary

pytestmark = [pytest.mark.system, pytest.mark.medium]

needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="reads the scheduler's counts")

TOPOLOGY = """
edges: [{name: pi, devices: 3}]
algorithm:
  name: ef-lion
  rounds: 4
  batch_size: 32
"""


class PacedTask(Classification):
    """pi-2 is four times as slow as the others; half of the time for 32 samples is fixed."""

    def load(self, node):
        self.name = node.name
        return super().load(node)

    def loss(self, model, batch):
        if model.training:
            time.sleep((0.4 if self.name == "pi-2" else 0.1) * (1 + len(batch[0]) / 32) / 2)
        return super().loss(model, batch)


class CrowdedTask(PacedTask):
    """All devices need the same CPU time, but pi-2 shares its core with three busy programs."""

    def loss(self, model, batch):
        if model.training:
            spinners = []
            if self.name == "pi-2":
                os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
                spin = ["timeout", "5", "sh", "-c", "while :; do :; done"]
                spinners = [subprocess.Popen(spin) for _ in range(3)]
            end = time.thread_time() + 0.05
            while time.thread_time() < end:
                pass
            for spinner in spinners:
                spinner.terminate()
                spinner.wait()
        return Classification.loss(self, model, batch)


def run(folder: Path, topology: str, *options: str) -> str:
    file = folder.with_suffix(".yaml")
    file.write_text(topology)
    done = hierfl("run", str(file), *TINY, *options, "--out", str(folder))
    assert done.returncode == 0, done.stderr
    return done.stdout


def find_shortest_round_s(folder: Path) -> float:
    """Return the length of the round that the machine's other work has disturbed least."""
    return min(end - start for start, end in pairwise(line["wall_s"] for line in metrics(folder)))


@needs_linux
def test_the_pasted_quorum_shortens_the_run(tmp_path):
    # `hier-sgd` gives a late ballot its weight in a short run too.
    topology = TOPOLOGY.replace("devices: 3", "devices: 4").replace("ef-lion", "hier-sgd")
    options = ("--set", f"task={__name__}:PacedTask", "--set", "algorithm.edge_steps=10")
    printed = run(tmp_path / "first", topology, *options)
    (line,) = re.findall(r"quorum: \{.*", printed)
    assert line in (tmp_path / "first" / "report.html").read_text()
    run(tmp_path / "second", topology + line, *options)
    assert find_shortest_round_s(tmp_path / "second") < find_shortest_round_s(tmp_path / "first")


@needs_linux
def test_the_pasted_sizes_shorten_the_run(tmp_path):
    task = ("--set", f"task={__name__}:PacedTask", "--set", "quorum.wait_for_slow_devices=true")
    printed = run(tmp_path / "first", TOPOLOGY, *task)
    assert "The other devices waited for pi-2," in printed
    (line,) = re.findall(r"batch_size: \{.*", printed)
    run(tmp_path / "second", TOPOLOGY.replace("batch_size: 32", line), *task)
    assert find_shortest_round_s(tmp_path / "second") < find_shortest_round_s(tmp_path / "first")


@needs_linux
def test_equal_devices_on_a_busy_machine_get_no_advice(tmp_path):
    printed = run(tmp_path / "run", TOPOLOGY, "--set", f"task={__name__}:CrowdedTask")
    assert "To save" not in printed
    assert not {"batch_advice", "late_advice"} & summary(tmp_path / "run").keys()
    rows = [row for row in read_node_table(tmp_path / "run" / "nodes.csv") if row.role == "device"]
    assert max(rows, key=lambda row: row.compute_s).node == "pi-2"  # by the wall clock


def test_processes_a_shared_process_memory_and_replay_give_one_model(tmp_path):
    topology = TOPOLOGY.replace("32", "{'*': 48, pi-0: 7, pi-1: 21}")
    run(tmp_path / "process", topology, "--set", "hosts={both: [pi-0, pi-2]}")
    run(tmp_path / "memory", topology, "--set", "runtime=memory")
    sha256 = summary(tmp_path / "process")["model_sha256"]
    assert summary(tmp_path / "memory")["model_sha256"] == sha256
    assert hierfl("replay", str(tmp_path / "process")).returncode == 0
