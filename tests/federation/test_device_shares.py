"""A result says whose data the model has learnt from, and which devices its metrics lack."""

from __future__ import annotations

import json
from collections import Counter

import pytest

import hierfl
from hierfl.cloud.metrics import rebuild_summary
from hierfl.cloud.views.summary import format_summary_lines
from hierfl.config import Config
from hierfl.runs.status import read_status
from hierfl.runs.step_record import read_step_record
from tests.federation.memory_runs import run
from tests.support.samples import tiny

SAMPLES = {"a": 60, "b": 40, "c": 100, "d": 200}
ROUNDS = 6
OWN_DATA = (
    f"data={{dataset: '{__name__}:load', partition: {{kind: own}}}}",
    "model=linear",
    "algorithm.name=ef-muon",
    f"algorithm.rounds={ROUNDS}",
)
ONE_EDGE = ("edges=[{name: e, devices: [a, b, c, d]}]", "quorum.devices=0.6")
NEIGHBOURS = "[{name: e, devices: [a, b, c]}, {name: f, devices: [d]}]"
TREES = {
    "one edge": ONE_EDGE,
    "two edges": (f"edges={NEIGHBOURS}", "quorum.edges=0.5"),
    "region": (f"edges=[{{name: r, rounds: 2, edges: {NEIGHBOURS}}}]", "quorum.edges=0.5"),
}
SLOW = "speeds={'*': 100ms, d: 2s}"


def load(name):
    (inputs, labels), test = tiny.load()
    if name == "e":
        return (inputs[:30], labels[:30]), test
    if name not in SAMPLES:
        return hierfl.Data(None, test)
    first = 10 * "abcd".index(name)
    rows = slice(first, first + SAMPLES[name])
    return (inputs[rows], labels[rows]), test


def list_share_warnings(result):
    return [line for line in result.warnings if "little say" in line]


@pytest.mark.parametrize(("speed", "is_named"), [("350ms", True), ("100ms", False)])
def test_a_seldom_heard_device_with_few_data_gets_a_note(tmp_path, speed, is_named):
    sets = ("quorum.late=count", "algorithm.edge_steps=12", f"speeds={{'*': 100ms, e: {speed}}}")
    edges = "edges=[{name: east, devices: [a, c, d, e]}]"
    result = run(tmp_path, *OWN_DATA, *ONE_EDGE, *sets, edges, "algorithm.name=hier-signsgd")
    lines = format_summary_lines(rebuild_summary(result.summary, tmp_path), tmp_path)
    note = f"note: e counted in {result.device_shares['e'].counted_share:.0%} of the steps."
    assert (note in "".join(lines)) == is_named and not list_share_warnings(result)


def test_the_ballots_are_those_of_the_edges_record(tmp_path):
    result = run(tmp_path, *OWN_DATA, *ONE_EDGE, "speeds={'*': 100ms, d: 350ms}")
    (file,) = tmp_path.rglob("e.steps.jsonl")
    ballots = Counter()
    for record in read_step_record(file).values():
        for voters in map(record.get_voters, range(1, 5)):
            ballots.update({*voters.examples} - {*voters.absent, *voters.late})
    assert ballots["d"] < ballots["a"] == 4 * ROUNDS
    for name, share in result.device_shares.items():
        assert share.ballots == ballots[name]
        assert share.counted_share == pytest.approx(ballots[name] / (4 * ROUNDS), abs=0.001)
        assert share.data_share == SAMPLES[name] / 400


@pytest.mark.some(2)
@pytest.mark.parametrize("tree", TREES)
def test_unheard_data_get_a_warning_whose_remedy_works(tmp_path, tree):
    result = run(tmp_path / "first", *OWN_DATA, *TREES[tree], SLOW)
    assert {name: share.data_share for name, share in result.device_shares.items()} == {
        name: count / 400 for name, count in SAMPLES.items()
    }
    (warning,) = list_share_warnings(result)
    assert warning.startswith("d, with 50% of the data, had little say")
    summary = rebuild_summary(result.summary, result.folder)
    assert any(warning in line for line in format_summary_lines(summary, result.folder))
    assert "<td>d</td><td>50%</td>" in (result.folder / "report.html").read_text()
    key = warning.partition("set ")[2].partition(" to true.")[0]
    followed = run(tmp_path / "second", *OWN_DATA, *TREES[tree], SLOW, f"{key}=true")
    assert not list_share_warnings(followed)
    steps = 4 * ROUNDS * (2 if tree == "region" else 1)
    shares = followed.device_shares.values()
    assert {(share.ballots, share.counted_share) for share in shares} == {(steps, 1)}


def test_late_ballots_count_in_the_shares_and_the_warnings_remedy_works(tmp_path):
    sets = (*OWN_DATA, *ONE_EDGE, "algorithm.edge_steps=8", "speeds={'*': 100ms, d: 350ms}")
    result = run(tmp_path / "first", *sets, "quorum.late=count")
    assert result.device_shares["a"].ballots == 8 * ROUNDS
    assert 2 * ROUNDS <= result.device_shares["d"].ballots <= 3 * ROUNDS
    (warning,) = list_share_warnings(result)
    assert "a run of a few hundred steps" in warning
    assert not list_share_warnings(
        run(tmp_path / "longer", *sets, "quorum.late=count", "algorithm.rounds=30")
    )
    assert "remove quorum.late and set quorum.wait_for_slow_devices to true." in warning
    followed = run(tmp_path / "second", *sets, "quorum.wait_for_slow_devices=true")
    assert followed.device_shares["d"].counted_share == 1


def test_the_remedy_names_the_timeout_that_a_device_exceeds(tmp_path):
    sets = (*OWN_DATA, *ONE_EDGE, "speeds={'*': 100ms, d: 60s}")
    (warning,) = list_share_warnings(run(tmp_path / "first", *sets, "quorum.step_timeout=2"))
    assert "none of its ballots" in warning and "over 2 s, also raise quorum.step_time" in warning
    remedy = ("quorum.step_timeout=600", "quorum.wait_for_slow_devices=true")
    assert run(tmp_path / "second", *sets, *remedy).device_shares["d"].counted_share == 1


def test_a_device_misses_nothing_in_rounds_for_which_it_is_not_sampled(tmp_path):
    result = run(tmp_path, *OWN_DATA, *ONE_EDGE, "algorithm.participation=0.5")
    assert {share.counted_share for share in result.device_shares.values()} == {1}
    assert sum(share.ballots for share in result.device_shares.values()) == 2 * 4 * ROUNDS


@pytest.mark.medium
def test_a_device_that_moves_is_counted_once(tmp_path):
    moves = "mobility=tests.federation.test_device_shares:choose_edge"
    result = run(tmp_path, *OWN_DATA, f"edges={NEIGHBOURS}", "quorum.devices=0.6", moves)
    assert any("away" in row for row in result.metrics)
    for name, share in result.device_shares.items():
        assert (share.ballots, share.counted_share) == (4 * ROUNDS, 1)
        assert share.data_share == pytest.approx(SAMPLES[name] / 400, rel=0.05)


def choose_edge(*, device, round, **others):
    return {"a": "ef"[round % 2], "d": "f"}.get(device, "e")


@pytest.mark.parametrize("sets", [["quorum.devices=1"], ["privacy.kind=secure-sum"]], ids=str)
def test_no_share_of_own_data_leaves_an_edge_without_a_quorum_or_with_privacy(
    tmp_path, monkeypatch, sets
):
    received = []
    monkeypatch.setattr(
        "hierfl.rounds.runner.decode_samples", lambda text: received.append(text) or {}
    )
    run(tmp_path, *OWN_DATA, *ONE_EDGE, *sets)
    assert {*received} == {""}


@pytest.mark.some(2)
@pytest.mark.parametrize("tree", TREES)
def test_a_metric_without_a_late_device_says_so_and_decides_nothing(tmp_path, tree):
    decisions = "evaluate={at: devices, stop_at: 100, patience: 1, keep_best: true}"
    result = run(tmp_path, *OWN_DATA, *TREES[tree], SLOW, decisions)
    *earlier, last = result.metrics
    assert len(earlier) == ROUNDS - 1 and last["evaluated_on"]["devices"] == 4
    assert all(row["evaluated_on"]["late"] == 1 for row in earlier)
    assert result.summary["best"]["round"] == ROUNDS
    assert any("5 evaluations lacked late devices" in line for line in result.warnings)
    assert "lack devices in rounds 1, 2, 3" in (tmp_path / "report.html").read_text()
    assert "evaluated_on.missing" in repr(result.metrics)
    (tmp_path / "summary.json").unlink()
    (tmp_path / "metrics.jsonl").write_text(json.dumps(earlier[0]) + "\n")
    assert "on only 3 of 4 devices" in read_status(tmp_path)["figures"]


@pytest.mark.parametrize(
    ("tree", "parent"),
    [
        ("[{name: e, devices: [a, b, d]}]", "e"),
        ("[{name: e, devices: [a, b]}, {name: f, devices: [d]}]", "the cloud"),
    ],
)
def test_a_limited_weight_gets_a_warning_whose_remedy_works(tmp_path, monkeypatch, tree, parent):
    monkeypatch.setitem(SAMPLES, "a", 10)
    monkeypatch.setitem(SAMPLES, "b", 10)
    monkeypatch.setattr(Config, "admits_strangers", True)  # nobody can join a run in memory
    results = {
        limit: run(tmp_path / limit, *OWN_DATA, f"edges={tree}", f"data.max_examples={limit}")
        for limit in ("null", "unlimited")
    }
    (warning,) = [line for line in results["null"].warnings if "max_examples" in line]
    assert f"of {parent} hold about 90% of its samples, but have 60% of the weight" in warning
    assert not any("max_examples" in line for line in results["unlimited"].warnings)
    assert len({result.summary["model_sha256"] for result in results.values()}) == 2


class BatchRecorder(hierfl.Classification):
    sizes: list[int] = []  # noqa: RUF012

    def metrics(self, model, batch):
        self.sizes.append(len(batch[0]))
        return super().metrics(model, batch)


def test_no_evaluation_takes_more_than_four_times_the_training_batch(tmp_path):
    BatchRecorder.sizes.clear()
    task = f"task={__name__}:BatchRecorder"
    run(tmp_path, *OWN_DATA, *ONE_EDGE, task, "algorithm.batch_size=2", "evaluate.at=devices")
    assert max(BatchRecorder.sizes) == 8
