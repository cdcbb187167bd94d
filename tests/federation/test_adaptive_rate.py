"""`adapt_lr` in whole federations: the measured first rate, and steps that shrink."""

from __future__ import annotations

import math

import pytest
import torch
from sklearn.datasets import load_digits
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import log_loss
from torch import nn

import hierfl
from hierfl.algorithms.ef_lion import EFLion
from hierfl.clients.replica import ModelReplica
from hierfl.cloud.views.base import View, Waiting
from hierfl.report.page import render_report
from tests.federation.distant_answer import DistantAnswer
from tests.federation.memory_runs import model, run

KNOWN = (
    "task=tests.federation.distant_answer:DistantAnswer",
    "data={partition: {kind: own}}",
    "model=mlp",
)


def place(*names):
    return f"edges=[{{name: east, devices: [{', '.join(names)}]}}]"


def first_rate(result):
    return pytest.approx(result.metrics[0]["lr"], rel=1e-6)


@pytest.mark.parametrize(
    ("sets", "rate"),
    [
        ([place("p3a", "p4b")], 0.004),
        ([place("p9a")], 0.004 * 2**5),
        ([place("m2a", "m2b", "p9c")], 0.004 / 2**5),
        ([place("p9a"), "algorithm.lr=0.004"], 0.004),
        ([place("p9a"), "algorithm.adapt_lr=false"], 0.004),
        ([place("p9a"), "algorithm.name=ef-lion"], 0.0015 * 2**6),
        ([place("p9a"), "algorithm.lr_factors={weight: 4}"], 0.004 * 2**3),
        ([place("p9a"), "algorithm.warmup=1"], 0.004 * 2**4),
        ([place("p9a", "p9b"), "algorithm.participation=0.5"], 0.004 * 2**5),
        ([place("p9a", "p9b"), "quorum={devices: 0.5, late: count}"], 0.004 * 2**5),
        (
            [
                "edges=[{name: north, rounds: 2, edges: [{name: e, devices: [p9a, p9b]}]},"
                " {name: west, devices: [m2c]}]"
            ],
            0.004 * 2**5,
        ),
    ],
)
def test_the_first_rate_is_a_share_of_the_median_distance(tmp_path, sets, rate):
    assert first_rate(run(tmp_path, *KNOWN, *sets)) == rate


def test_with_secure_sums_an_edge_learns_only_the_mean_logarithm(tmp_path, monkeypatch):
    from hierfl.rounds.coordinator import RoundCoordinator

    seen = []
    check = RoundCoordinator._check_ack

    def note(self, ack):
        seen.append((self.children_build_model, ack.best_steps))
        check(self, ack)

    monkeypatch.setattr(RoundCoordinator, "_check_ack", note)
    result = run(tmp_path, *KNOWN, place("p6a", "p7b", "p14c"), "privacy={kind: secure-sum}")
    assert first_rate(result) == 2.05 / 16  # 0.004 * 2^9, to three digits
    assert [ack for ack in seen if ack[1]] == [(False, [2.05] * 3)]


def test_no_device_with_a_privacy_budget_measures_even_if_it_is_asked(tmp_path, monkeypatch):
    pytest.importorskip("dp_accounting")
    monkeypatch.setattr("hierfl.cloud.training.find_search_lr", lambda config: 0.002)
    monkeypatch.setattr(ModelReplica, "measure_best_step", lambda *_: 1.0)
    sets = ["algorithm.name=hier-signsgd"]
    assert first_rate(run(tmp_path / "open", *sets)) == 1 / 16
    private = run(tmp_path / "private", *sets, "privacy={epsilon: 8, delta: 0.001}")
    assert first_rate(private) == 0.001


class Picky(DistantAnswer):
    def loss(self, model, batch):
        if model.weight > 0.1:
            raise ValueError("the weight is out of range")
        return super().loss(model, batch)


def test_a_step_that_the_loss_refuses_is_too_long(tmp_path):
    sets = [f"task={__name__}:Picky", place("p9a"), "algorithm.rounds=1"]
    assert first_rate(run(tmp_path, *KNOWN, *sets)) == 0.064 / 16


class WithOwnDecisions(EFLion):
    def apply(self, weights, decision, at):
        super().apply(weights, decision, at)


def test_an_algorithm_with_decisions_of_its_own_is_not_measured(tmp_path):
    sets = [f"algorithm.name={__name__}:WithOwnDecisions", place("p9a")]
    assert first_rate(run(tmp_path, *KNOWN, *sets)) == 0.0015


class SplitAnswer(DistantAnswer):
    """The answer is the sum of two weights, so each has to move half of the distance."""

    def build(self, facts):
        model = nn.Linear(1, 1)
        nn.init.zeros_(model.weight)
        nn.init.zeros_(model.bias)
        return model

    def loss(self, model, batch):
        return (model.weight + model.bias - batch[0]).square().mean()


@pytest.mark.parametrize("personal", ["[]", "[bias]"])
def test_personal_parameters_take_the_trial_step_too(tmp_path, personal):
    sets = [f"task={__name__}:SplitAnswer", place("p9a"), f"personal={personal}"]
    assert first_rate(run(tmp_path, *KNOWN, *sets, "algorithm.rounds=1")) == 0.004 * 2**4


def build_with_dropout(facts):
    first = nn.Linear(torch.Size(facts.shape).numel(), 32)
    layers = nn.BatchNorm1d(32), nn.Dropout(), nn.Linear(32, facts.classes)
    return nn.Sequential(nn.Flatten(), first, *layers)


@pytest.mark.parametrize("personal", ["[]", "['4.*']"])
def test_the_trial_leaves_no_trace_in_weights_buffers_or_random_draws(tmp_path, personal):
    sets = [f"model={__name__}:build_with_dropout", "algorithm.rounds=1", f"personal={personal}"]
    measured = run(tmp_path / "measured", *sets)
    given = run(tmp_path / "given", *sets, f"algorithm.lr={measured.metrics[0]['lr']}")
    assert model(measured) == model(given)
    assert measured.bytes["edge_down"] < 1.1 * given.bytes["edge_down"]  # the model is sent once


def test_the_run_prints_the_rate_and_the_report_draws_it(tmp_path):
    lines = []

    class Listener(View):
        def handle(self, event):
            lines.extend([event.line] if isinstance(event, Waiting) else [])

    result = run(tmp_path, *KNOWN, place("p9a", "p9b"), view=Listener())
    assert "learning rate 0.128, measured by 2 devices" in lines
    assert "Learning rate" in render_report([result])


@pytest.mark.parametrize("is_reported", [True, False])
def test_each_rate_follows_from_the_reported_losses(tmp_path, is_reported):
    sets = ["algorithm.rounds=12", "algorithm.schedule=constant", f"report_loss={is_reported}"]
    first, *later = lines = list(run(tmp_path, *KNOWN, place("p3a"), *sets).metrics)
    factors = [line["lr"] / first["lr"] for line in later]
    expected = [1.0] * len(later)
    if is_reported:
        losses = [line["train_loss"] for line in lines]
        shares = [2 * losses[t - 1] / (sum(losses[:t]) / t) for t in range(1, len(lines))]
        expected = [min(1, max(share, 0.25 / t)) for t, share in enumerate(shares, 2)]
        assert min(expected) < 0.1
    assert factors == pytest.approx(expected, rel=1e-5)


def test_a_large_first_loss_shortens_no_later_step(tmp_path):
    sets = [place("p16a"), "algorithm={rounds: 12, edge_steps: 15, schedule: constant}"]
    first, *later = run(tmp_path, *KNOWN, *sets).metrics
    assert later[-1]["train_loss"] < first["train_loss"] / 20
    assert {line["lr"] for line in later} == {first["lr"]}


def load_few_digits(partition_id):
    inputs, targets = map(torch.tensor, load_digits(return_X_y=True))
    own = slice(partition_id, 200, 2)
    return ((inputs[own] / 16).float(), targets[own]), ((inputs[200:] / 16).float(), targets[200:])


@pytest.mark.medium
def test_few_samples_do_not_give_a_model_that_is_sure_of_its_errors(tmp_path):
    inputs, targets = load_digits(return_X_y=True)
    reference = LogisticRegression().fit(inputs[:200] / 16, targets[:200])
    reference_loss = log_loss(targets[200:], reference.predict_proba(inputs[200:] / 16))
    topology = {
        "model": {"mlp": {"hidden": [128, 128]}},
        "data": {"dataset": f"{__name__}:load_few_digits", "partition": {"kind": "own"}},
        "edges": [{"name": "east", "devices": 2}],
    }
    found = hierfl.run(topology, out=tmp_path / "run", runtime="memory", progress=False)
    assert found.summary["loss"] < min(2 * reference_loss, math.log(10))
