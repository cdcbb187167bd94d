"""With `round_time`, each edge takes as many steps as it can, and counts as the others do."""

from __future__ import annotations

import shutil
from itertools import accumulate, count, cycle
from pathlib import Path

import numpy as np
import pytest

from hierfl.algorithms.base import Settings, Step, WeightedReport
from hierfl.algorithms.hier_signsgd import HierSignSGD
from hierfl.clients.replica import ModelReplica
from hierfl.config import load_config
from hierfl.deploy.replay.main import replay_run
from hierfl.errors import ConfigError
from hierfl.file_names import RunFiles
from hierfl.link.memory_grid import MemoryGrid
from hierfl.numerics.layout import Layout
from hierfl.numerics.tally import MajorityTally
from hierfl.planning.plan import resolve_config
from hierfl.rounds.runner import merge_reports
from tests.federation import crashing_nodes
from tests.federation.memory_runs import ROUNDS, STEPS, model, run
from tests.federation.toy import toy

PACED = ("speeds={east-*: 1s, west-*: 4s}", "algorithm.round_time=8.5s")


@pytest.mark.medium
def test_each_edge_takes_the_steps_that_fit(tmp_path: Path) -> None:
    result = run(tmp_path, *PACED, "algorithm.name=hier-signsgd")  # its ballots have no scales
    assert [line["edge_steps"] for line in result.metrics] == [{"east": 8, "west": 2}] * ROUNDS
    assert result.axis("steps") == [5, 10, 15]
    assert result.axis("time") == pytest.approx([8, 16, 24], abs=0.2)
    assert result.summary and result.summary["steps"] == 15
    full, sent = (result.summary[key]["device_up"] for key in ("float32", "bytes"))
    assert full / sent == pytest.approx(32, rel=0.1)


@pytest.mark.medium
def test_an_edge_takes_one_step_however_slow_it_is(tmp_path: Path) -> None:
    result = run(tmp_path, *PACED, "algorithm.round_time=2.5s")
    assert result.metrics[-1]["edge_steps"] == {"east": 2, "west": 1}


@pytest.mark.medium
@pytest.mark.parametrize(
    "sets",
    [
        [],
        ["algorithm.name=ef-muon", "algorithm.weight_decay=0.1"],
        ["algorithm.name=dc-hier-signsgd"],
        ["overlap.rounds=1"],
        ["edges=[{name: north, rounds: 2, edges: [{name: a, devices: 1}]}, {name: b, devices: 1}]"],
    ],
)
def test_at_the_same_pace_the_model_is_that_of_fixed_steps(tmp_path: Path, sets: list[str]) -> None:
    paced = run(tmp_path / "paced", *sets, "speeds={'*': 1s}", f"algorithm.round_time={STEPS}.5s")
    assert model(paced) == model(run(tmp_path / "fixed", *sets))


def test_a_fast_edge_does_not_pull_further() -> None:
    def report(majority: bytes, steps: int) -> WeightedReport:
        tally = MajorityTally(2)
        for _ in range(steps):
            tally.add(majority)
        return WeightedReport(0.5, tally.encode(), 0.5, steps)

    algorithm = HierSignSGD(Layout(("w",), ((2,),)), Settings())
    reports = {1: report(b"\x03", 40), 2: report(b"\x02", 10)}  # they disagree on coordinate 0
    at = Step(1, "cloud", 1, 0, np.float32(1))
    change = merge_reports(algorithm, {}, {}, np.zeros(2, np.float32), reports, at)
    assert change.model.tolist() == [0, 25]


@pytest.mark.some(1)
@pytest.mark.parametrize("name", ["sparse-signsgd", "signsgd-fv", "ef-muon"])
def test_a_run_in_real_time_is_replayed_from_its_record(
    tmp_path: Path, name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    result = run(tmp_path, "algorithm.round_time=30ms", f"algorithm.name={name}")
    replay_run(result.config, tmp_path)
    assert f"model {model(result)}: the same bits" in capsys.readouterr().out
    shutil.rmtree(tmp_path / RunFiles.STEPS)
    with pytest.raises(ConfigError, match="no record of how many steps"):
        replay_run(result.config, tmp_path)


@pytest.fixture
def a_second_a_step(monkeypatch: pytest.MonkeyPatch) -> None:
    ticks = count(0.0)
    monkeypatch.setattr(MemoryGrid, "now", lambda grid: next(ticks))


@pytest.mark.medium
@pytest.mark.usefixtures("a_second_a_step")
def test_buffers_are_those_of_the_last_step(monkeypatch: pytest.MonkeyPatch) -> None:
    ballot = ModelReplica.compute_ballot

    def counting(replica: ModelReplica, at: Step, last: bool) -> object:
        replica._model.set_buffers(np.full(2, at.step, np.float32))
        return ballot(replica, at, last)

    monkeypatch.setattr(ModelReplica, "compute_ballot", counting)
    found = []
    for key in ("round_time=6.5s", "edge_steps=6", "edge_steps=5"):
        federation = toy([f"algorithm.{key}"], buffers=2)
        federation.run()
        found.append(federation.strategy.rounds.state.buffers.tolist())
    assert found[0] == found[1] != found[2]


CRASHES = [
    (name, message, machine)
    for name, machine in (("east-0", False), ("east-0", True), ("east", False))
    for message in (range(2, 14) if name == "east-0" else range(2, 6))
]
"""Who crashes after which of its messages, and whether a device takes its edge with it."""


@pytest.mark.slow
@pytest.mark.usefixtures("a_second_a_step")
@pytest.mark.parametrize(
    ("algorithm", "undisturbed"),
    # The drift correction of ef-muon depends on `edge_steps` even with `round_time`.
    [("hier-signsgd", "algorithm.edge_steps=4"), ("ef-muon", "algorithm.round_time=4.5s")],
)
def test_a_node_that_crashes_learns_how_many_steps_its_round_had(
    tmp_path: Path, algorithm: str, undisturbed: str
) -> None:
    named = f"algorithm.name={algorithm}"
    expected, _ = crashing_nodes.run({}, False, [named, undisturbed], tmp_path / "undisturbed")
    for i, (name, message, machine) in enumerate(CRASHES):
        crashes, sets = {name: {message: "after"}}, [named, "algorithm.round_time=4.5s"]
        base, restarts = crashing_nodes.run(crashes, machine, sets, tmp_path / str(i))
        assert base == expected and restarts, (name, message, machine)


@pytest.mark.slow
def test_a_round_may_have_other_steps_when_it_is_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    ticks = accumulate(cycle([1.0, 1, 1, 1, 1, 1, 3, 0.5, 0.5, 0.5, 2]))
    monkeypatch.setattr(MemoryGrid, "now", lambda grid: next(ticks))
    for i, (name, message, machine) in enumerate(CRASHES):
        crashes, sets = {name: {message: "before"}}, ["algorithm.round_time=4.5s"]
        crashing_nodes.run(crashes, machine, sets, tmp_path / str(i))  # it compares all bases
        assert not [record for record in caplog.records if record.levelname != "INFO"], (
            name,
            message,
        )


class OwnChange(HierSignSGD):
    """It inherits reports that are tallies, and may read them in any way."""

    change = HierSignSGD.change


@pytest.mark.parametrize(
    ("key", "said"),
    [
        ("algorithm.round_time=10", "such as 500ms, 10s"),
        ("algorithm.round_time=10sec", "such as 500ms, 10s"),
        ("algorithm.round_time=0s", "above 0"),
        ("algorithm.round_time=10min", "below quorum.round_timeout, 600 s"),
        ("algorithm.name=hier-sgd", "equally many steps"),
        (f"algorithm.name={__name__}:OwnChange", "equally many steps"),
        ("algorithm.name=tally-corrected", "equally many steps"),
        ("privacy={kind: secure-sum}", "with privacy"),
    ],
)
def test_invalid_round_time_settings_are_refused(key: str, said: str) -> None:
    with pytest.raises(ConfigError, match=f"algorithm.round_time.*{said}"):
        resolve_config(load_config(None, ["algorithm.round_time=10s", key]))
