"""When a run stops, and which model was the best."""

from __future__ import annotations

import math

import pytest

from hierfl.cloud.selection import ModelSelection
from hierfl.config.sections import Evaluate
from hierfl.errors import ConfigError
from hierfl.records.coverage import CommonMetric, Coverage


def run(settings: Evaluate, *values: float | None) -> tuple[ModelSelection, list[int]]:
    """Pass values until it stops; return the object, and the rounds of the best so far."""
    stopping, best = ModelSelection(settings), []
    for round_, value in enumerate(values, start=1):
        if stopping.add_evaluation(round_, {settings.metric: value}):
            best.append(round_)
        if stopping.stop_reason:
            break
    return stopping, best


def test_less_of_a_loss_is_better() -> None:
    stopping, best = run(Evaluate(keep_best=True), 3.0, 2.0, 2.0, 2.5, 1.0)
    assert best == [1, 2, 5] and stopping.best == (5, 1.0) and not stopping.stop_reason


def test_more_of_an_accuracy_is_better() -> None:
    assert run(Evaluate(metric="accuracy"), 0.1, 0.3, 0.2)[1] == [1, 2]


@pytest.mark.parametrize(("mode", "best"), [("min", [1, 3]), ("max", [1, 2])])
def test_a_metric_of_ones_own_has_a_mode(mode: str, best: list[int]) -> None:
    settings = Evaluate.model_validate({"metric": "alarms", "mode": mode})
    assert run(settings, 4.0, 6.0, 3.0)[1] == best


def test_a_target_ends_the_run() -> None:
    stopping, _ = run(Evaluate(metric="accuracy", stop_at=0.5), 0.4, 0.5, 0.9)
    assert stopping.best == (2, 0.5)
    assert stopping.stop_reason == "accuracy has reached 0.5: 0.5 after round 2"


def test_patience_ends_the_run() -> None:
    stopping, best = run(Evaluate(patience=2), 3.0, 2.0, 2.0, 2.1, 0.1)
    assert best == [1, 2]
    assert stopping.stop_reason == "loss has not improved for 2 evaluations; best: 2 after round 2"


def test_a_non_finite_metric_is_never_better() -> None:
    stopping, best = run(Evaluate(patience=2), math.nan, None, 1.0, math.inf, None)
    assert best == [3] and stopping.stop_reason


def test_an_unknown_metric_is_named_in_the_error() -> None:
    with pytest.raises(ConfigError, match="the task has no metric 'accuracy'; it has loss, mse"):
        ModelSelection(Evaluate(metric="accuracy", stop_at=1.0)).add_evaluation(
            1, {"loss": 1.0, "mse": 1.0}
        )
    assert not ModelSelection(Evaluate()).add_evaluation(
        1, {"mse": 1.0}
    )  # nobody has asked for the loss


@pytest.mark.parametrize(("earlier", "best_round"), [(0.3, 9), (0.99, 1)])
def test_the_last_model_is_judged_although_a_device_stays_late(earlier, best_round) -> None:
    selection = ModelSelection(Evaluate(keep_best=True, metric="accuracy", stop_at=0.9))
    selection.add_evaluation(1, {"accuracy": 0.3}, Coverage(4, 400, "all"))
    common = CommonMetric(samples=300, new=0.95, earlier=earlier, has_joined=False)
    partial = Coverage(3, 300, "some", common, missing=1, late=1)
    for round_ in range(2, 10):
        assert selection.best[0] == 1
        selection.add_evaluation(round_, {"accuracy": 0.95}, partial, is_last=round_ == 9)
    assert selection.best[0] == best_round and not selection.stop_reason


@pytest.mark.parametrize(("late_rounds", "best_round"), [(1, 1), (2, 1), (8, 9)])
@pytest.mark.parametrize("common", [None, CommonMetric(0, None, None, has_joined=False)])
def test_a_late_last_model_does_not_win_uncompared(late_rounds, best_round, common) -> None:
    """A restarted cloud cannot compare; only a best model that is long out of date gives way."""
    selection = ModelSelection(Evaluate(keep_best=True))
    selection.add_evaluation(1, {"loss": 1.0}, Coverage(4, 400, "all"))
    partial = Coverage(3, 300, "some", common, missing=1, late=1)
    for round_ in range(10 - late_rounds, 10):
        selection.add_evaluation(round_, {"loss": 8.0}, partial, is_last=round_ == 9)
    assert selection.best[0] == best_round


@pytest.mark.parametrize(("loss", "is_used"), [(0.5, True), (2.0, False), (math.nan, False)])
def test_the_loss_judges_a_repeated_run_whose_metric_is_undefined(tmp_path, loss, is_used) -> None:
    selection = ModelSelection(Evaluate(metric="r2"), tmp_path / "former.json")
    selection.add_evaluation(0, {"loss": 1.0, "r2": math.nan})
    selection.add_evaluation(1, {"loss": loss, "r2": math.nan})
    assert (selection.find_regression() is None) == is_used
