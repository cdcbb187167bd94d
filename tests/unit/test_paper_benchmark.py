"""What `benchmarks.accuracy.paper` counts, and on which samples it chooses a rate."""

from __future__ import annotations

import pytest

from benchmarks.accuracy import paper
from benchmarks.accuracy.paper import PaperSetting

TASK = [
    "model=linear",
    "data.dataset=digits",
    "algorithm.rounds=2",
    "edges=[{name: a, devices: 2}]",
]


def test_the_bytes_are_those_of_one_device_in_both_directions():
    run = paper.measure_run(TASK, PaperSetting("hier-sgd", "iid", 32), lr=0.4, seed=1)
    vector_bytes = 4 * (64 * 10 + 10)
    assert run["bytes"] == [pytest.approx(2 * 30 * vector_bytes, rel=0.03)]
    assert min(run["test"][-1], run["validation"]) > 0.8
    assert run["test"][-1] != run["validation"]


def test_the_cloud_begins_with_the_model_of_each_seed():
    """Otherwise the devices, which build that model, would have to download the cloud's."""
    setting = PaperSetting("hier-signsgd", "iid", 32)
    first, second = (paper.measure_run(TASK, setting, 0.003, seed) for seed in (1, 2))
    assert first["bytes"] == second["bytes"]


def test_the_test_set_does_not_choose_the_rate_and_no_run_is_repeated(monkeypatch, tmp_path):
    calls = []

    def measure_run(task, setting, lr, seed):
        calls.append((lr, seed))
        return {"lr": lr, "validation": -abs(lr - 0.8), "test": [-abs(lr - 0.2)]}

    monkeypatch.setattr(paper, "measure_run", measure_run)
    for _ in range(2):
        runs = paper.measure_setting(PaperSetting("hier-sgd", "iid", 32), [1, 2], tmp_path)
        assert [run["lr"] for run in runs] == [0.8, 0.8]
    assert sorted(calls) == [(0.2, 1), (0.4, 1), (0.8, 1), (0.8, 2), (1.6, 1)]


def test_a_larger_batch_changes_the_training_but_not_the_bytes():
    small, large = (
        paper.measure_run(TASK, PaperSetting("hier-signsgd", "iid", size), 0.003, seed=1)
        for size in (1, 64)
    )
    assert small["bytes"] == large["bytes"]
    assert small["test"][-1] < large["test"][-1]


def test_each_batch_size_has_its_own_search(monkeypatch, tmp_path):
    def measure_run(task, setting, lr, seed):
        return {"lr": lr, "validation": -abs(lr - {32: 0.1, 400: 1.6}[setting.batch_size])}

    monkeypatch.setattr(paper, "measure_run", measure_run)
    settings = [PaperSetting("hier-sgd", "iid", size) for size in paper.BATCH_SIZES]
    runs = [paper.measure_setting(setting, [1], tmp_path) for setting in settings]
    assert [run["lr"] for (run,) in runs] == [0.1, 1.6]


@pytest.mark.parametrize(
    ("signs", "verdict"),
    [
        ((0.81, 0.92), "1.5 points ahead"),
        ((0.70, 0.89), "5.5 points behind"),
        ((0.89, 0.89), "level with float32"),
    ],
)
def test_a_verdict_needs_every_seed(signs, verdict):
    runs = [[{"test": [0.1, last]} for last in lasts] for lasts in (signs, (0.8, 0.9))]
    assert paper.format_verdict(*runs) == verdict
