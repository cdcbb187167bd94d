"""A metric without a finite value does not end a run, and changes no model."""

import pytest

from tests.federation.memory_runs import ROUNDS, model, run

pytestmark = pytest.mark.medium

MODULE = "tests.federation.undefined_metrics"
DECIDING = "evaluate={{metric: {}, mode: max, keep_best: true, patience: 1, stop_at: 0.9}}"


@pytest.mark.parametrize("task", ["Undefined", "Infinite", "Dividing"])
def test_a_run_whose_own_metric_has_no_value_keeps_its_last_model(tmp_path, task):
    sets = ("data.validation=0.2", "adapt={}")
    result = run(tmp_path / "own", *sets, f"task={MODULE}:{task}", DECIDING.format("own"))
    assert [row["own"] for row in result.metrics] == [None] * ROUNDS
    assert model(result) == model(run(tmp_path / "plain", *sets))


def test_a_division_by_zero_is_shown_with_its_line(tmp_path, caplog):
    run(tmp_path, f"task={MODULE}:Faulty")
    assert "`compute` has divided by zero" in caplog.text
    assert '"share": 1 / len([])' in caplog.text


def test_equal_targets_have_errors_but_no_r2(tmp_path):
    data = f"data.dataset={MODULE}:load_equal_targets"
    result = run(tmp_path, "task=regression", data, DECIDING.format("r2"))
    assert [row["r2"] for row in result.metrics] == [None] * ROUNDS
    assert result.metrics[-1]["mse"] > 0
