"""Metrics that are no sums equal scikit-learn's, or are refused."""

from __future__ import annotations

import pytest
import torch
from sklearn.metrics import f1_score, recall_score, roc_auc_score

import hierfl
from hierfl.errors import HierflError
from hierfl.learning.inference.evaluate_files import evaluate_saved_model
from tests.support.suite.expected_warnings import (
    NO_BETTER_THAN_BASELINE,
    UNUSED_LOADER_SETTING,
    allow_warnings,
    expect_warnings,
)
from tests.truth import own_code
from tests.truth.own_state import REGIONS, list_warnings, train

pytestmark = pytest.mark.medium  # importing torchmetrics takes seconds

MODULE = "tests.truth.own_metrics"
SECURE = {"privacy": {"kind": "secure-sum"}}


def predict_plainly(run, is_own):
    tests = [own_code.load("classes", name).test for name in ("abc" if is_own else [""])]
    inputs, labels = map(torch.cat, zip(*(test.dataset.tensors for test in tests), strict=True))
    return run.model()(inputs).softmax(1).detach(), labels


@pytest.mark.parametrize(
    ("is_own", "keys"),
    [
        (False, {}),
        (True, {}),
        (True, SECURE),
        (True, {"edges": REGIONS}),
        (True, {"adapt": {"steps": 2}, "evaluate": {"metric": "auc", "mode": "max"}}),
        pytest.param(True, {"runtime": "process"}, marks=pytest.mark.system),
    ],
    ids=str,
)
def test_states_that_are_sums_are_exact_everywhere(is_own, keys, tmp_path):
    run = train(tmp_path, is_own=is_own, task=f"{MODULE}:Summed", **keys)
    probabilities, labels = predict_plainly(run, is_own)
    auc = roc_auc_score(labels == 0, (20 * probabilities[:, 0]).floor())
    expected = {
        "auc": auc,
        "gini": 2 * auc - 1,
        "f1": f1_score(labels, probabilities.argmax(1), average="macro"),
        "recall_2": recall_score(labels, probabilities.argmax(1), average=None)[2],
    }
    assert {name: run.summary[name] for name in expected} == pytest.approx(expected, abs=1e-6)
    assert "unused" not in run.summary and not list_warnings(run)


# The noise is secret, and an even number of its votes can leave a parameter where it was.
@pytest.mark.parametrize(
    "keys", [{}, {"privacy": {"epsilon": 8}, "algorithm": {"rounds": 1, "edge_steps": 3}}], ids=str
)
@pytest.mark.parametrize("task", ["KeepsSamples", "ReturnsSamples"])
@allow_warnings(NO_BETTER_THAN_BASELINE, UNUSED_LOADER_SETTING)
def test_any_metric_is_exact_at_the_cloud(task, keys, tmp_path):
    run = train(tmp_path, "weight norm", task=f"{MODULE}:{task}", **keys)
    probabilities, labels = predict_plainly(run, is_own=False)
    expected = pytest.approx(roc_auc_score(labels == 0, probabilities[:, 0]))
    assert run.summary["auc"] == expected and not list_warnings(run)
    assert evaluate_saved_model(hierfl.load_model(tmp_path), None, None)["auc"] == expected


@pytest.mark.parametrize(
    "keys",
    [
        {"is_own": True},
        {"is_own": True, **SECURE},
        {"evaluate": {"at": "devices"}},
        {"adapt": {"steps": 2}},
    ],
    ids=str,
)
@pytest.mark.parametrize("task", ["KeepsSamples", "ReturnsSamples"])
def test_samples_never_leave_a_device(task, keys, tmp_path):
    with pytest.raises(HierflError, match=r"auc.* only sums may leave a device") as caught:
        train(tmp_path, task=f"{MODULE}:{task}", **keys)
    assert "thresholds=" in f"{caught.value.message} {caught.value.hint}"


def test_a_state_that_a_secure_sum_leaves_out_is_an_error(tmp_path):
    with pytest.raises(HierflError, match="too large for a secure sum"):
        train(tmp_path, is_own=True, task=f"{MODULE}:Large", **SECURE)


@expect_warnings("is a Metric's result for one batch")
@allow_warnings("the Metric matrix is not reported")
def test_results_of_batches_and_unreported_metrics_are_named(tmp_path, caplog):
    for is_own in (False, True):
        run = train(tmp_path / str(is_own), is_own=is_own, task=f"{MODULE}:ReturnsResults")
        (line,) = list_warnings(run)
        assert "auc of your metrics is a Metric's result for one batch" in line
    assert "the Metric matrix is not reported" in caplog.text
