"""With `speeds`, a run in one process computes its time, and quorums and deadlines follow it."""

from __future__ import annotations

from pathlib import Path

import pytest

from hierfl.cloud.views.page import content
from hierfl.cloud.views.state import RunState
from hierfl.config import load_config
from hierfl.deploy.replay.main import replay_run
from hierfl.errors import RunFailed
from hierfl.file_names import RunFiles
from hierfl.planning.plan import collect_config_notes, resolve_config
from hierfl.runs.results import RunResult
from hierfl.runs.step_record import read_step_record
from tests.federation.memory_runs import ROUNDS, STEPS, TINY, model, run

SECOND = "speeds={'*': 1s}"


def seconds(result: RunResult) -> float:
    return result.axis("time")[-1]


@pytest.mark.medium
def test_the_slowest_device_sets_the_time_and_the_model_is_the_same(tmp_path: Path) -> None:
    plain = run(tmp_path / "plain", "links.device.delay=60s")
    slow = run(tmp_path / "slow", "speeds={'*': 1min, east-1: 10x}", "quorum.round_timeout=1e6")
    assert slow.axis("time") == pytest.approx([2400, 4800, 7200], abs=0.2)
    assert model(slow) == model(plain)
    assert slow.summary and slow.summary["simulated"] is True
    assert plain.summary and "simulated" not in plain.summary
    assert not (tmp_path / "plain" / RunFiles.STEPS).exists()


@pytest.mark.medium
def test_each_gradient_takes_its_time(tmp_path: Path) -> None:
    local = ["algorithm.name=ef-fedavg", "algorithm.options.local_steps=5"]
    assert seconds(run(tmp_path, SECOND, *local)) == pytest.approx(ROUNDS * STEPS * 5, abs=0.2)


@pytest.mark.medium
def test_delays_add_up(tmp_path: Path) -> None:
    result = run(tmp_path, "speeds={'*': 0s}", "links={device: {delay: 1s}, edge: {delay: 10s}}")
    # The clock starts after the first base, and before its measured rate is sent.
    reports, bases = ROUNDS * (20 + 2 * STEPS), ROUNDS * (20 + 2)
    assert seconds(result) == pytest.approx(reports + bases, abs=0.2)


@pytest.mark.medium
def test_bytes_take_the_time_of_their_link(tmp_path: Path) -> None:
    wide = ["model={mlp: {hidden: [4096]}}", "algorithm.name=hier-sgd"]
    result = run(tmp_path, *wide, "speeds={'*': 0s}", "links.nodes={west-0: {up: 8kbit}}")
    sent = result.metrics[-1]["bytes"]["device_up"] / 4
    assert seconds(result) == pytest.approx(sent / 1000 * 1514 / 1448, rel=0.03)


@pytest.mark.medium
def test_overlap_hides_the_way_to_the_cloud(tmp_path: Path) -> None:
    sets = [SECOND, "links.edge.delay=900ms", "overlap.rounds=1", "algorithm.rounds=5"]
    *_, before, last = (result := run(tmp_path / "timed", *sets)).axis("time")
    assert last - before == pytest.approx(STEPS, abs=0.1)
    assert model(result) == model(run(tmp_path / "plain", *sets[1:]))


@pytest.mark.medium
def test_the_rounds_of_a_region_add_up(tmp_path: Path) -> None:
    tree = "edges=[{name: north, rounds: 2, edges: [{name: east, devices: 2}]}]"
    assert seconds(run(tmp_path, SECOND, tree)) == pytest.approx(2 * ROUNDS * STEPS, abs=0.3)


@pytest.mark.medium
@pytest.mark.parametrize("missed", [1, 3])
def test_a_late_device_is_waited_for_max_missed_times(tmp_path: Path, missed: int) -> None:
    sets = ["quorum.devices=0.6", f"quorum.max_missed={missed}", "quorum.step_timeout=2"]
    result = run(tmp_path, "speeds={'*': 1s, east-2: 100x}", *sets)
    assert seconds(result) == pytest.approx(ROUNDS * STEPS + missed, abs=0.2)
    assert [line["quorum"]["east"] for line in result.metrics] == [2] * ROUNDS
    first = read_step_record(tmp_path / RunFiles.STEPS / "east.steps.jsonl")[1]
    assert first.get_voters(1).late == first.get_voters(2).absent == ("east-2",)


LATE = {
    "device": ["speeds={'*': 1s, east-2: 5x}", "quorum.devices=0.6"],
    "edge": ["speeds={'*': 1s, west-0: 3x}", "quorum.edges=0.5", "quorum.round_timeout=5"],
}


@pytest.mark.some(1)
@pytest.mark.parametrize("who", LATE)
def test_the_same_devices_are_late_in_each_run_and_in_its_replay(
    tmp_path: Path, who: str, capsys: pytest.CaptureFixture[str]
) -> None:
    first_run, second_run = (
        run(tmp_path / name, *LATE[who], "algorithm.rounds=6") for name in "ab"
    )
    assert [*first_run.metrics] == [*second_run.metrics] and first_run.summary == second_run.summary
    assert first_run.summary and first_run.summary["faults"]["late"]
    replay_run(first_run.config, tmp_path / "a")
    assert f"model {model(first_run)}: the same bits" in capsys.readouterr().out
    with pytest.raises(RunFailed):
        replay_run(first_run.config.model_copy(update={"speeds": {"*": "1s"}}), tmp_path / "a")


@pytest.mark.medium
def test_the_page_shows_the_simulated_time(tmp_path: Path) -> None:
    state = RunState(resolve_config(load_config(None, [*TINY, SECOND])))
    result = run(tmp_path, SECOND, view=state)
    assert content.build_current_values(state)["seconds"] == seconds(result)
    assert content.build_current_values(state)["steps_per_s"] == pytest.approx(1, abs=0.01)
    assert "0:12 simulated" in (tmp_path / "report.html").read_text(encoding="utf-8")


def test_processes_say_that_they_ignore_speeds() -> None:
    (line,) = collect_config_notes(resolve_config(load_config(None, [SECOND])), 0.0)
    assert line.startswith("speeds: ignored")


def test_a_long_wait_is_not_logged_repeatedly(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    result = run(tmp_path, "speeds={'*': 100000h}")
    assert seconds(result) == pytest.approx(ROUNDS * STEPS * 100_000 * 3600)
    assert 1 <= caplog.text.count("still waiting") <= 6  # of three parents
