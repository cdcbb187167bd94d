"""For the user's own data on several machines, `hierfl init` writes secure sums, or asks."""

from __future__ import annotations

import json
import wave
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml

from hierfl.algorithms.ef_lion import EFLionRound
from hierfl.config import load_config
from hierfl.deploy.ssh.inventory import read_inventory
from hierfl.errors import ConfigError
from tests.unit.conftest import Run

TOPOLOGY = Path("site/topology.yaml")
HUB = "--hub=192.0.2.20"
HOSTS = "--machines=hosts"
SECURE_SUM = {"kind": "secure-sum"}


def write_logs(devices: int, rows: int = 60) -> None:
    """Write a log for each device, with a row for each hour."""
    for device in range(devices):
        noise = np.random.default_rng(device).normal(size=(rows, 2))
        times = np.datetime64("2026-01-01T00:00:00") + np.arange(rows) * np.timedelta64(1, "h")
        lines = ["time,flow,heat,state"]
        for hour, (flow, heat) in enumerate(noise):
            state = "high" if flow > 0 else "low"
            lines.append(f"{times[hour]},{flow:.3f},{np.sin(hour / 4) + heat / 10:.3f},{state}")
        Path(f"data/pi-{device}").mkdir(parents=True)
        Path(f"data/pi-{device}/log.csv").write_text("\n".join(lines) + "\n")


def write_tones(devices: int) -> None:
    """Write recordings of a low and a high tone for each device."""
    draw = np.random.default_rng(0)
    for device in range(devices):
        for name, hertz in (("low", 300), ("high", 2000)):
            Path(f"data/pi-{device}/{name}").mkdir(parents=True)
            for number in range(10):
                tone = np.sin(2 * np.pi * hertz * np.arange(4000) / 16000)
                with wave.open(f"data/pi-{device}/{name}/{number}.wav", "wb") as file:
                    file.setparams((1, 2, 16000, 0, "NONE", ""))
                    file.writeframes(draw.normal(8000 * tone, 500).astype("<i2").tobytes())


def read_topology() -> dict[str, Any]:
    return yaml.safe_load(TOPOLOGY.read_text())


@pytest.mark.parametrize(
    ("devices", "options", "privacy", "edges"),
    [
        (4, HUB, SECURE_SUM, 1),
        (3, f"{HUB} --repeat=03:00 --metered", SECURE_SUM, 1),
        (5, HOSTS, SECURE_SUM, 1),
        (6, HOSTS, SECURE_SUM, 2),
        (2, f"{HUB} --privacy=none", None, 1),
        (4, f"{HOSTS} --privacy=none", None, 2),
        (4, "--machines=one", None, 2),
        (2, "--repeat=6h", None, 1),
    ],
)
def test_own_data_get_secure_sums_on_several_machines(
    hierfl: Run, devices: int, options: str, privacy: dict[str, str] | None, edges: int
) -> None:
    write_logs(devices)
    result = hierfl("init", "site", "--data=data", "--target=state", *options.split())
    assert result.code == 0, result.err
    assert read_topology().get("privacy") == privacy
    assert len(read_topology()["edges"]) == edges


@pytest.mark.parametrize("choice", ["privacy: null", "privacy: {kind: secure-sum}"])
def test_a_topology_for_one_machine_asks_before_it_goes_to_several(
    hierfl: Run, choice: str
) -> None:
    write_logs(3)
    assert hierfl("init", "site", "--data=data", "--target=state").code == 0
    hosts = Path("hosts.yaml")
    hosts.write_text("hosts: [{name: a, nodes: [cloud, edge-1]}, {name: b, nodes: [pi-0]}]")
    in_containers = load_config(TOPOLOGY, ["edges.0.address=0.0.0.0:4701"])
    with pytest.raises(ConfigError, match="can infer its labels"):
        read_inventory(hosts, in_containers)

    moved = TOPOLOGY.read_text() + "cloud: {address: '192.0.2.1:4700'}\n"
    TOPOLOGY.write_text(moved)
    with pytest.raises(ConfigError, match="can infer its labels"):
        load_config(TOPOLOGY)
    TOPOLOGY.write_text(moved + choice)
    read_inventory(hosts, load_config(TOPOLOGY))
    TOPOLOGY.write_text(moved.replace("ask_privacy: true", ""))  # as written by hand
    read_inventory(hosts, load_config(TOPOLOGY))


@pytest.mark.parametrize("option", ["--data=digits", "--privacy=none"])
def test_a_topology_does_not_ask_if_there_is_nothing_to_choose(hierfl: Run, option: str) -> None:
    assert hierfl("init", "site", option).code == 0
    assert "ask_privacy" not in read_topology()


def test_a_built_in_data_set_is_not_private(hierfl: Run) -> None:
    assert hierfl("init", "site", "--data=digits", HOSTS, "--devices=2").code == 0
    assert "privacy" not in read_topology()


@pytest.mark.parametrize(
    ("devices", "options", "words"),
    [
        (2, HUB, "one would have 2"),
        (5, f"{HOSTS} --edges=2", "Give --edges 1"),
        (4, f"{HOSTS} --boards", "do not work on boards"),
    ],
)
def test_where_secure_sums_cannot_work_init_asks_for_the_flag(
    hierfl: Run, devices: int, options: str, words: str
) -> None:
    write_logs(devices)
    arguments = ["init", "site", "--data=data", "--target=state", *options.split()]
    result = hierfl(*arguments)
    assert result.code == 2 and words in result.err and "--privacy none" in result.err
    assert not Path("site").exists()
    assert hierfl(*arguments, "--privacy=none").code == 0


@pytest.mark.parametrize("consents", [True, False])
def test_a_terminal_is_asked_instead(
    hierfl: Run, monkeypatch: pytest.MonkeyPatch, consents: bool
) -> None:
    write_logs(2)
    answers = {"On one machine, or on several hosts?": "hosts"}
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr("typer.prompt", lambda text, default, **_: answers.get(text, default))
    monkeypatch.setattr("typer.confirm", lambda text, default: consents or default)
    result = hierfl("init", "site", "--data=data", "--target=state")
    assert "can infer its labels" in result.out
    assert (result.code == 0) == TOPOLOGY.exists() == consents
    assert not consents or "privacy" not in read_topology()


def test_a_budget_contradicts_privacy_none(hierfl: Run) -> None:
    result = hierfl("init", "site", "--privacy=none", "--epsilon=4")
    assert result.code == 2 and "--privacy secure-sum or sign-dp" in result.err


@pytest.mark.some(1)
@pytest.mark.parametrize(
    "options",
    [
        f"--target=state {HUB} --repeat=03:00",
        f"--target=state {HUB} --metered",
        f"--target=heat {HOSTS}",
        f"--forecast=heat --horizon=2h {HUB} --repeat=6h",
        f"--task=reconstruction {HUB} --repeat=03:00",
        f"--reader=sound {HUB} --repeat=03:00",
        f"--reader=sound --task=reconstruction {HOSTS}",
    ],
)
def test_each_task_runs_and_the_edge_gets_no_single_ballot(
    hierfl: Run, monkeypatch: pytest.MonkeyPatch, options: str
) -> None:
    if "sound" in options:
        write_tones(3)
    else:
        write_logs(3, rows=400)
    assert hierfl("init", "site", "--data=data", *options.split()).code == 0
    assert read_topology()["privacy"] == SECURE_SUM
    result = hierfl("validate", TOPOLOGY)
    assert result.code == 0, result.err
    monkeypatch.setattr(EFLionRound, "add", lambda *_: pytest.fail("the edge got a ballot"))
    settings = ["runtime=memory", "repeat=null", "algorithm.rounds=2", "algorithm.edge_steps=2"]
    settings += ["adapt.steps=2", "threads=1"]
    result = hierfl("run", TOPOLOGY, "--out=run", *(f"--set={key}" for key in settings))
    assert result.code == 0, result.err
    summary = json.loads(Path("run/summary.json").read_text())
    assert summary["evaluated_on"]["devices"] == 3 and "best" in summary
    result = hierfl("evaluate", "run", "--name=pi-0", "--data=data/pi-0")
    assert result.code == 0, result.err
