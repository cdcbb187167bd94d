"""The step after the last round, with processes that are slow or die."""

from __future__ import annotations

import json

import pytest

from hierfl.runs.adaptation_record import parse_adaptation_record
from tests.support.flower.engine import TINY, hurried_engine
from tests.support.machines.browser import chromium
from tests.support.nodes.failover_site import WAIT_S, open_site
from tests.support.nodes.harness import address, hierfl, started, summary
from tests.support.waiting.events import line_with, wait_until
from tests.truth.sites import draw_rows, make_site_topology, read_description, write_rows

TASK = """
import os, signal, threading, time
from pathlib import Path
import hierfl

class Troubled(hierfl.Classification):
    def load(self, node):
        self.name = node.name
        return super().load(node)

    def loss(self, model, batch):
        if threading.current_thread().name.startswith("adaptation"):
            if self.name == "killed":
                os.kill(os.getpid(), signal.SIGKILL)
            while self.name == "slow" and not Path({summary!r}).exists():
                time.sleep(0.1)
        return super().loss(model, batch)
"""


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("failover", [None, {"after": 30}])
def test_a_run_ends_without_a_slow_and_a_killed_device(failover, tmp_path):
    out = tmp_path / "run"
    (tmp_path / "troubled.py").write_text(TASK.format(summary=str(out / "summary.json")))
    names = ["quick", "slow", "killed"]
    devices = {name: draw_rows(seed, 100, [1, 1]) for seed, name in enumerate(names)}
    make_site_topology(tmp_path, devices).replace(
        "algorithm.rounds=2",
        "quorum.step_timeout=5",
        task="troubled:Troubled",
        runtime="process",
        failover=failover,
        edges=[{"name": "east", "devices": names[:2]}, {"name": "west", "devices": names[2:]}],
    ).save(tmp_path / "tree.yaml")
    done = hierfl("run", "tree.yaml", "--out", str(out), cwd=tmp_path, timeout=500)
    assert done.returncode == 0, done.stderr
    assert "adapting: " in done.stdout and "no comparison from 2 of 3 devices" in done.stdout
    assert read_description(out, "killed")["model_sha256"] == summary(out)["model_sha256"]
    assert "adaptation" in read_description(out, "slow")  # it has finished after the run


WORSENING_TASK = """
import os, signal, threading, time
from pathlib import Path
import hierfl

def count_rounds():
    metrics = Path("run/metrics.jsonl")
    return metrics.read_text().count("\\n") if metrics.exists() else 0

def wait_for_log(text, count):
    limit = time.monotonic() + 90
    while Path("run/logs/house.log").read_text().count(text) < count:
        assert time.monotonic() < limit, f"the edge has not logged {text!r}"
        time.sleep(0.05)

class Worsening(hierfl.Regression):
    '''The model improves for about four rounds, and `late` is away from rounds 2 to 7.'''

    def load(self, node):
        self.name = node.name
        return super().load(node)

    def loss(self, model, batch):
        loss = super().loss(model, batch)
        if not model.training or threading.current_thread().name.startswith("adaptation"):
            return loss
        pid = Path("late.pid")
        if self.name == "late" and count_rounds() >= 1 and not pid.exists():
            pid.write_text(str(os.getpid()))
            os.kill(os.getpid(), signal.SIGSTOP)
        if self.name == "a" and count_rounds() >= 2:
            wait_for_log("late disconnected", 1)
        if self.name == "a" and count_rounds() >= 7:
            os.kill(int(pid.read_text()), signal.SIGCONT)
            wait_for_log("late connected", 2)
        return loss if count_rounds() < 4 else -loss
"""


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_launched_device_that_missed_the_best_model_says_so(tmp_path):
    (tmp_path / "worsening.py").write_text(WORSENING_TASK)
    names = ["a", "b", "late", "cloud"]
    rows = {name: draw_rows(seed, 100, [1, 1], "regression") for seed, name in enumerate(names)}
    write_rows(tmp_path / "data" / "cloud", rows.pop("cloud"))
    make_site_topology(tmp_path, rows).replace(
        "algorithm.rounds=10",
        "algorithm.lr=0.001",
        "adapt.steps=10",
        task="worsening:Worsening",
        runtime="process",
        evaluate={"at": "cloud", "keep_best": True},
        quorum={"devices": 0.6, "max_missed": 1, "heartbeat": 3},
    ).save(tmp_path / "tree.yaml")
    done = hierfl("run", "tree.yaml", "--out", "run", cwd=tmp_path, timeout=500)
    assert done.returncode == 0, done.stderr
    assert "no comparison from 1 of 3 devices" in done.stdout
    assert "late has missed the run's model" in (tmp_path / "run/logs/late.log").read_text()
    assert "has missed" not in (tmp_path / "run/logs/a.log").read_text()
    refused = hierfl("export", "run", "--name", "late", "--out", "late.model", cwd=tmp_path)
    assert refused.returncode != 0
    assert "late has saved none" in refused.stderr and "`hierfl adapt`" in refused.stderr
    adapted = hierfl("adapt", "run", "--data", "data/late", "--out", "late.model", cwd=tmp_path)
    assert adapted.returncode == 0, adapted.stderr
    common = json.loads((tmp_path / "late.model/model.json").read_text())
    assert common["round"] == summary(tmp_path / "run")["best"]["round"]


BY_HAND = """
model: linear
data: {root: "{name}", dataset: {csv: {target: y}}, partition: {kind: own}, validation: 0.2}
algorithm: {lr: 0.02, rounds: 3, edge_steps: 10}
adapt: {steps: 400}
hosts: {pis: [a, b]}
cloud: {address: PORT}
edges: [{name: east, address: PORT, devices: [a, b, odd], least: 2}]
"""


@pytest.mark.slow
@pytest.mark.timeout(4 * WAIT_S)
def test_nodes_started_by_hand_adapt_and_so_does_one_that_missed_the_run(tmp_path):
    for seed, (name, sign) in enumerate({"a": 1, "b": 1, "odd": -1}.items()):
        write_rows(tmp_path / name, draw_rows(seed, 200, [sign, sign]))
    with open_site(tmp_path) as site:
        site.configure(BY_HAND)
        (tmp_path / "slow").unlink()
        site.start("cloud", "east", options=["--stay"])
        site.start("pis")
        assert site.running["pis"].wait(2 * WAIT_S) == 0, site.read("pis.log")
        wait_until(lambda: "the run is over" in site.read("east.log"), WAIT_S)
        assert "% when training alone" in site.read("cloud.log")
        assert sum(summary(site.run)["adaptation"]["uses"].values()) == 2
        site.start("odd")
        assert site.running["odd"].wait(WAIT_S) == 0, site.read("odd.log")
        own = json.loads(site.read("state/odd.model/model.json"))
        common = json.loads(site.read("state/odd.model/common.model/model.json"))
        assert common["model_sha256"] == summary(site.run)["model_sha256"]
        figures = own["adaptation"]["metrics"]
        assert figures["common"]["accuracy"] < 0.5 and figures["used"]["accuracy"] > 0.8


@pytest.mark.slow
@pytest.mark.timeout(4 * WAIT_S)
def test_the_page_shows_the_comparison_of_the_devices_that_are_no_boards(tmp_path):
    names = ["a", "b", "board"]
    devices = {name: draw_rows(seed, 100, [1, 1]) for seed, name in enumerate(names)}
    make_site_topology(tmp_path, devices).replace(
        "algorithm.name=ef-lion",
        "algorithm.rounds=2",
        "algorithm.edge_steps=5",
        "adapt.steps=20",
        runtime="process",
        edges=[{"name": "east", "devices": names, "gateway": {"devices": ["board"]}}],
    ).save(tmp_path / "tree.yaml")
    out = tmp_path / "run"
    arguments = ["run", str(tmp_path / "tree.yaml"), "--page", "--out", str(out)]
    with chromium() as tab, started(*arguments) as run:
        tab.open(address(run))
        wait_until(lambda: " with the common model" in tab.text("body"), 3 * WAIT_S)
        record = summary(out)["adaptation"]
        own = [read_description(out, name)["adaptation"]["samples"] for name in names[:2]]
        assert (sum(record["uses"].values()), record["samples"]) == (2, sum(own))
        lines = parse_adaptation_record(record).format_lines()
        assert len(lines) == 4 and all(line in tab.text("body") for line in lines)
        tab.picture(tmp_path / "page.png")


@pytest.mark.slow
@pytest.mark.timeout(4 * WAIT_S)
def test_devices_adapt_on_flowers_engine(tmp_path):
    out = tmp_path / "run"
    keys = {"model": "linear", "devices": 2, "algorithm.rounds": 2}
    with (
        hurried_engine(tmp_path / "home", "--set", "edges.0.devices=1") as here,
        here.run(**TINY | keys, topology="adapt: {steps: 20}", out=str(out)) as run,
    ):
        line_with(run, "% when training alone")
        run.wait(WAIT_S)
    assert sum(summary(out)["adaptation"]["uses"].values()) == 2
    descriptions = tmp_path.glob("home/**/*-0.model/model.json")
    assert ["adaptation" in json.loads(file.read_text()) for file in descriptions] == [True, True]
