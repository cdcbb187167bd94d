"""What nodes cost, with real processes: from a device through a region to status and report."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.support.nodes.harness import hierfl, metrics, started
from tests.support.waiting.events import line_with, wait_until

pytestmark = pytest.mark.system

TREE = """
model: mlp
data: {dataset: "tests.support.samples.tiny:load"}
algorithm: {edge_steps: 4, rounds: 100000}
edges: [{name: north, edges: [{name: east, devices: [pi-1, pi-2, pi-3]}]}]
hosts: {both: [pi-2, pi-3]}
watts: {pi-*: 2.5}
meter: {pi-1: echo 4.5, east: echo offline}
"""
NODES = {"cloud", "north", "east", "pi-1", "pi-2", "pi-3"}


@pytest.mark.slow
def test_each_node_reports_what_it_costs(tmp_path: Path) -> None:
    file, out = tmp_path / "tree.yaml", tmp_path / "run"
    file.write_text(TREE)

    def is_written() -> bool:
        lines = (out / "metrics.jsonl").read_text().splitlines()[:-1]
        told = [json.loads(line).get("node_costs", {}).get("nodes", {}) for line in lines]
        timed = {
            name
            for node_costs in told
            for name in node_costs
            if {*node_costs[name]} > {"answer_s", "gradient_s"}
        }
        return {name for node_costs in told for name in node_costs} == NODES and len(timed) == 3

    with started("run", str(file), "--out", str(out)) as run:
        line_with(run, "round ")
        wait_until(is_written)
        wait_until(lambda: "4.5 W (meter)" in hierfl("status", str(out)).stdout)
    used = [line["node_costs"] for line in metrics(out) if "joules" in line.get("node_costs", {})]
    joules = [usage["joules"] for usage in used]
    assert joules == sorted(joules) and joules[-1] > 0
    assert (out / "logs" / "east.log").read_text().count("the meter of east has missed") == 1
    page = tmp_path / "report.html"
    assert hierfl("report", str(out), "--out", str(page)).returncode == 0
    text = page.read_text(encoding="utf-8")
    assert "The slowest device is pi-" in text and "accuracy against energy" in text
