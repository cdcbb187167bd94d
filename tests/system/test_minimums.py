"""With `min_devices` and `min_edges`, all nodes are started, and a run goes on with fewer."""

from __future__ import annotations

import json
import os
import shlex
import signal

import pytest

from tests.support.apps.stock_apps import APPS
from tests.support.nodes.harness import TINY, hierfl, kill_all, metrics, nodes, started, summary
from tests.support.waiting.events import LIMIT_S, line_with

pytestmark = [pytest.mark.system, pytest.mark.slow]

ROUNDS = 60
TREE = [
    *TINY,
    *("--set", f"algorithm.rounds={ROUNDS}", "--set", "quorum.heartbeat=2"),
    *("--set", "edges=[{name: east, devices: 2, min_devices: 1}, {name: west, devices: 1}]"),
    *("--set", "cloud.min_edges=1", "--set", "restart=never"),
]


def kill(out, name):
    pid = next(pid for pid, text in nodes(out).items() if f"--name {name} " in f"{text} ")
    os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize("victim", ["west", "west-0"])
def test_a_run_goes_on_without_a_device_and_an_edge(tmp_path, victim):
    """An edge that has lost its only device is as absent as a dead one."""
    with started("run", *TREE, "--out", str(tmp_path)) as run:
        line_with(run, "accuracy")
        kill(tmp_path, "east-1")
        kill(tmp_path, victim)
        output, errors = run.communicate(timeout=LIMIT_S)
    assert run.returncode == 0, errors
    assert f"{victim} ended with signal SIGKILL; going on without it" in errors
    lines = metrics(tmp_path)
    assert lines[0]["quorum"] == {"east": 2, "west": 1}, "the first round waits for all"
    assert lines[-1]["absent"] == ["east-1", "west", "west-0"]
    missed = sum("west" not in line["quorum"] for line in lines)
    assert summary(tmp_path)["missed_rounds"]["west"] == missed
    assert f"west with its 1 device in {missed} of {ROUNDS} rounds" in output


def test_a_flower_app_goes_on_without_a_device_and_an_edge(tmp_path):
    run_config = {"num-server-rounds": 100, "results": str(tmp_path / "results.json")}
    topology = {
        "app": {
            "path": str(APPS / "numpy"),
            "run_config": run_config,
        },
        "restart": "never",
        "quorum": {"heartbeat": 2},
        "cloud": {"min_edges": 2},
        "edges": [
            {"name": "east", "devices": 2, "min_devices": 1},
            {"name": "north", "devices": 1},
            {"name": "west", "devices": 1},
        ],
    }
    (tmp_path / "tree.yaml").write_text(json.dumps(topology))
    out = tmp_path / "run"
    with started("run", str(tmp_path / "tree.yaml"), "--out", str(out)) as run:
        line_with(run, "[ROUND 3/")
        kill(out, "east-1")
        kill(out, "west")
        _, errors = run.communicate(timeout=LIMIT_S)
    assert run.returncode == 0, errors
    first, *_, last = metrics(out)
    assert first["quorum"] == {"east": 2, "north": 1, "west": 1}
    assert (last["round"], last["quorum"]) == (100, {"east": 1, "north": 1})


def test_a_killed_run_continues_from_its_model_with_another_device(tmp_path):
    out = tmp_path / "run"
    with started("run", *TREE, "--out", str(out)) as run:
        line_with(run, "accuracy")
        kill_all(run, out)
    refused = hierfl("run", "--resume", "--out", str(out), "--set", "edges.1.devices=2")
    assert refused.returncode == 2 and "has gained west-1" in refused.stderr
    advice = next(line for line in refused.stderr.splitlines() if "start_from" in line)
    continued = hierfl(*shlex.split(advice)[1:])
    assert continued.returncode == 0, continued.stderr
    assert summary(tmp_path / "run-2")["devices"] == 4
    assert summary(tmp_path / "run-2")["rounds"] < ROUNDS


def test_devices_are_sampled_among_those_that_are_left(tmp_path):
    tree = ["edges=[{name: east, devices: 4, min_devices: 1}]", "algorithm.participation=0.5"]
    options = [
        *TREE,
        *(word for override in tree for word in ("--set", override)),
        "--out",
        str(tmp_path),
    ]
    with started("run", *options) as run:
        line_with(run, "accuracy")
        for victim in ("east-0", "east-1", "east-3"):
            kill(tmp_path, victim)
        _, errors = run.communicate(timeout=LIMIT_S)
    assert run.returncode == 0, errors
    lines = metrics(tmp_path)
    assert (lines[0]["quorum"], lines[-1]["quorum"]) == ({"east": 2}, {"east": 1})
    replayed = hierfl("replay", str(tmp_path))
    assert replayed.returncode == 0, replayed.stderr
