"""A Flower app's run as one of hierfl's own: the live page, metrics.jsonl, status, report."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.support.apps.stock_apps import APPS, write_topology
from tests.support.machines.browser import chromium
from tests.support.nodes.harness import address, hierfl, metrics, started, summary
from tests.support.waiting.events import LIMIT_S

pytestmark = pytest.mark.system


@pytest.mark.slow
def test_a_browser_sees_an_apps_rounds_and_nodes(tmp_path: Path) -> None:
    out, file = tmp_path / "run", write_topology(tmp_path, 20)
    with chromium() as tab, started("run", str(file), "--page", "--out", str(out)) as run:
        tab.open(address(run))
        tab.wait_for("rows.length > 0")
        _, errors = run.communicate(timeout=LIMIT_S)
        assert run.returncode == 0, errors
        tab.wait_for("$('phase').innerText === 'done'")
        assert "Flower app · numpy, 16 parameters · 2 edges, 4 devices" in tab.text("#what")
        assert tab.text("#round") == "round 20 of 20"
        assert "edges to cloud" in tab.text("#links")
        drawn = tab.value("[...$('tree-nodes').children].map(node => ({...node.dataset}))")
        assert {node["name"]: node["state"] for node in drawn} == dict.fromkeys(
            ("cloud", "east", "east-0", "east-1", "west", "west-0", "west-1"), "done"
        )
        assert tab.complaints == []

    lines, results = metrics(out), json.loads((tmp_path / "results.json").read_text())
    assert [line["round"] for line in lines] == [*range(1, 21)]
    for line in lines:  # what Flower itself has found
        told = results["train"][str(line["round"])] | results["evaluate"][str(line["round"])]
        assert told and {name: line[name] for name in told} == pytest.approx(told, rel=1e-6)
        assert line["quorum"] == {"east": 2, "west": 2} and line["steps"] == 2 * line["round"]
    model = 16 * 4 + 2 * 128  # bytes, with the headers of two arrays; sent to train and evaluate
    assert summary(out)["bytes"]["edge_down"] == 20 * 2 * 2 * model
    assert summary(out)["bytes"]["device_up"] == 20 * 2 * 4 * model
    assert "Flower app" in (out / "report.html").read_text()
    assert "finished, round 20 of 20" in hierfl("status", str(out)).stdout


@pytest.mark.slow
def test_an_app_without_edges_has_a_status_and_a_report(tmp_path: Path) -> None:
    results = f'results="{tmp_path / "results.json"}" num-server-rounds=2'
    done = hierfl(
        "flower", "run", str(APPS / "numpy"), "--nodes", "2", "--run-config", results, cwd=tmp_path
    )
    assert done.returncode == 0, done.stderr
    (out,) = (tmp_path / "runs").iterdir()
    status = hierfl("status", str(out))
    assert "finished, round 2 of 2" in status.stdout, status.stderr
    assert "2 devices" in (out / "report.html").read_text()
