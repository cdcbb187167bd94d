"""`cloud.strategy` gives the model of Flower's own `Strategy.start`, or says what differs."""

from __future__ import annotations

import copy
import re
from pathlib import Path

import pytest
import torch
from flwr.serverapp.strategy import Bulyan, FedAdam, FedAvg, FedAvgM, FedMedian, FedYogi, Krum

import hierfl
from hierfl.errors import ConfigError
from tests.support.suite.expected_warnings import (
    LACKING_CLASSES,
    NO_BETTER_THAN_BASELINE,
    allow_warnings,
    expect_warnings,
)
from tests.truth import strategies as own

VOTE = "hierfl flower run --vote"
AVERAGED = "get the edges' weighted mean"

# The strategy, whether the model has BatchNorm, and words of its warnings.
RESULTS = {
    "momentum": (FedAvgM(server_momentum=0.9), True, [AVERAGED]),
    "adam": (FedAdam(eta=0.3), True, [AVERAGED]),
    "yogi": (FedYogi(), True, [AVERAGED]),
    "own copy": (own.CopySender(server_momentum=0.9), True, [AVERAGED, "other statistics"]),
    "mean": (FedAvg(), True, []),
    "median": (FedMedian(), True, []),
    # Scored by one neighbour, the two nearest of three edges tie, and the replies' order decides.
    "krum": (Krum(num_malicious_nodes=-1), True, []),
    "lr": (own.RateHalver(), False, ["(lr) has no effect", VOTE]),
    "weight key": (FedAvg(weighted_by_key="rows"), False, ["(rows)", VOTE]),
    "start": (own.OwnStarter(), False, ["does not use its start", VOTE]),
    "optional metric": (own.MetricSeeker(), False, ["replies lack (f1)", VOTE]),
}

ERRORS = {
    "metric": (own.MetricReader, [own.__file__, '["metrics"]["f1"]', VOTE]),
    "config": (own.EpochReader, [own.__file__, 'config["epochs"]', VOTE]),
    "library": (own.LibraryCaller, [own.__file__, "json.dumps(replies)"]),
    "exit": (own.Quitter, [own.__file__, "sys.exit(0)"]),
    "older": (own.OlderStrategy, ["older interface", VOTE]),
    "no model": (Bulyan(num_malicious_nodes=1), ["no model in 6 rounds"]),
}


def train(folder, strategy, *sets, has_norm=False, runtime="memory"):
    topology = hierfl.Topology(
        model={own.build: {"has_norm": has_norm}},
        data={"dataset": own.load, "partition": {"kind": "own"}, "standardize": "none"},
        algorithm={"lr": own.LR, "edge_steps": own.STEPS, "rounds": own.ROUNDS, "batch_size": 4},
        downlink={"codec": "float32"},
        cloud={"strategy": strategy},
        edges=[{"name": edge, "devices": 1} for edge in own.EDGES],
        sets=["algorithm.schedule=constant", "algorithm.momentum=0", *sets],
    )
    return hierfl.run(topology, runtime=runtime, out=folder)


@pytest.mark.medium
@pytest.mark.parametrize("name", RESULTS)
@allow_warnings(NO_BETTER_THAN_BASELINE, LACKING_CLASSES)
def test_the_model_is_flowers(name, tmp_path, capsys):
    strategy, has_norm, words = RESULTS[name]
    with expect_warnings(*map(re.escape, words)):
        model = train(tmp_path, copy.deepcopy(strategy), has_norm=has_norm).model()
    printed = "".join(capsys.readouterr())
    assert ("cloud.strategy:" in printed) == bool(words), printed
    assert all(word in printed for word in words), printed
    expected = own.train_with_flower(copy.deepcopy(strategy), has_norm)
    if AVERAGED in words:  # BatchNorm comes first, so its statistics depend on no parameter
        mean = own.train_with_flower(FedAvg(), has_norm)
        expected |= {key: mean[key] for key, _ in model.named_buffers()}
    torch.testing.assert_close(model.state_dict(), expected, check_dtype=False)


@pytest.mark.medium
@pytest.mark.parametrize("name", ERRORS)
def test_a_failure_names_its_cause_and_leaves_no_model(name, tmp_path):
    strategy, words = ERRORS[name]
    with pytest.raises(ConfigError) as caught:
        train(tmp_path, strategy)
    assert all(word in f"{caught.value} {caught.value.hint}" for word in words)
    assert not (tmp_path / "model.safetensors").exists()


@pytest.mark.medium
@allow_warnings(NO_BETTER_THAN_BASELINE, LACKING_CLASSES)
def test_the_config_follows_the_schedule(tmp_path, capsys):
    run = train(tmp_path, own.RateReporter, "algorithm.schedule=cosine")
    rates = [line["strategy_metrics"]["lr"] for line in run.metrics]
    assert rates == pytest.approx([line["lr"] for line in run.metrics])
    assert rates[-1] < rates[0] == own.LR
    assert "cloud.strategy:" not in "".join(capsys.readouterr())


@pytest.mark.slow
@allow_warnings(LACKING_CLASSES, NO_BETTER_THAN_BASELINE)
def test_rounds_go_on_during_an_evaluation(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))
    monkeypatch.chdir(tmp_path)
    run = train("run", own.RoundMarker, f"task={own.__name__}:PatientTask", runtime="process")
    assert [line["evaluated_on"]["devices"] for line in run.metrics] == [0] * own.ROUNDS


@pytest.mark.slow
@allow_warnings(
    "the evaluation draws", "it samples edges", NO_BETTER_THAN_BASELINE, LACKING_CLASSES
)
def test_a_random_evaluation_and_a_random_strategy_stay_repeatable(tmp_path, capsys):
    task = f"task={own.__name__}:NoisyTask"
    first, second = (
        train(tmp_path / runtime, FedAvg(fraction_train=0.7), task, runtime=runtime)
        for runtime in ("memory", "process")
    )
    assert capsys.readouterr().out.count("the evaluation draws") == 1
    assert first.summary["model_sha256"] == second.summary["model_sha256"]
    assert [line["loss"] for line in first.metrics] == [line["loss"] for line in second.metrics]
