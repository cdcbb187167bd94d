"""Sums of metrics on their way up: exact, checked, and added in one order."""

from __future__ import annotations

import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from safetensors.numpy import save

from hierfl.errors import PayloadError
from hierfl.protocol.evaluation_sums import MAX_EVALUATION_BYTES, EvaluationSums, merge_evaluations


def found(
    examples: float, loss: float, worst: float | None = None, **more: object
) -> EvaluationSums:
    sums = {"examples": examples, "loss": loss * examples, **more}
    arrays = {name: np.asarray(value, np.float64) for name, value in sums.items()}
    return EvaluationSums(arrays, loss if worst is None else worst)


@given(st.floats(), st.lists(st.floats(), max_size=5))
def test_sums_survive_serialization_exactly(worst: float, values: list[float]) -> None:
    said = EvaluationSums(
        {"examples": np.array(3.0), "table": np.array(values), "x": np.array(worst)}, worst
    )
    heard = EvaluationSums.from_bytes(said.to_bytes())
    assert list(heard.sums) == ["examples", "table", "x"]
    assert np.array(heard.worst).tobytes() == np.array(worst).tobytes()
    for name, value in said.sums.items():
        assert heard.sums[name].tobytes() == value.tobytes()
        assert heard.sums[name].shape == value.shape


GOOD = found(4, 0.5).to_bytes()


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"x",
        GOOD[:-1],
        GOOD + b"x",
        GOOD * 2,
        b"\0" * (MAX_EVALUATION_BYTES + 1),
        save({"examples": np.array(1.0)}),
        save({"\0worst": np.array(1.0)}),
        save({"\0worst": np.zeros(2), "examples": np.array(1.0)}),
        save({"\0worst": np.array(1.0), "examples": np.array(0.0)}),
        save({"\0worst": np.array(1.0), "examples": np.array(math.nan)}),
        save({"\0worst": np.array(1.0), "examples": np.array(1.0, np.float32)}),
    ],
)
def test_malformed_sums_are_refused(data: bytes) -> None:
    with pytest.raises(PayloadError, match="metrics"):
        EvaluationSums.from_bytes(data)


def test_sums_that_are_too_long_are_not_sent() -> None:
    with pytest.raises(PayloadError, match="bytes"):
        found(1, 1, table=np.zeros(MAX_EVALUATION_BYTES // 8)).to_bytes()


def test_sums_are_added_and_the_worst_is_named() -> None:
    both = {"a": found(10, 0.5, table=[1, 2]), "b": found(30, 0.7, table=[3, 4])}
    merged = merge_evaluations(both, higher_is_better=False)
    assert merged is not None
    sums, worst = merged[0].sums, merged[1]
    assert sums["examples"] == 40 and sums["loss"] == pytest.approx(26)
    assert sums["table"].tolist() == [4, 6]
    assert (worst, merged[0].worst) == ("b", 0.7)
    assert merge_evaluations(both, higher_is_better=True)[1] == "a"  # type: ignore[index]
    assert merge_evaluations({}, higher_is_better=True) is None


def test_a_device_with_an_undefined_metric_is_not_the_worst() -> None:
    """For example, a recall of 0/0; an infinite loss is the worst."""
    both = {"a": found(1, 9.0), "b": found(1, 1.0, worst=math.nan), "c": found(1, 2.0)}
    for higher, worst in ((False, "a"), (True, "c")):
        merged = merge_evaluations(both, higher)
        assert merged is not None and merged[1] == worst
    merged = merge_evaluations({**both, "c": found(1, 2.0, worst=math.inf)}, higher_is_better=False)
    assert merged is not None and merged[1] == "c"


def test_a_device_with_a_sum_that_is_no_number_is_the_worst() -> None:
    both = {"a": found(1, 9.0, other=0.0), "b": found(1, 1.0, other=math.inf)}
    merged = merge_evaluations(both, higher_is_better=False)
    assert merged is not None and merged[1] == "b"
    assert both["a"].is_finite and not merged[0].is_finite


def test_a_device_without_a_sum_adds_nothing_to_it() -> None:
    merged = merge_evaluations(
        {"a": found(1, 1.0), "b": found(5, 1.0, other=3.0), "c": found(2, 4.0)}, False
    )
    assert merged is not None
    assert merged[0].sums["examples"] == 8 and merged[0].sums["other"] == 3


def test_sums_of_another_shape_or_too_many_are_left_out(caplog: pytest.LogCaptureFixture) -> None:
    half = np.zeros(MAX_EVALUATION_BYTES // 12)
    by_child = {"a": found(1, 1.0, x=half), "b": found(5, 1.0, x=3.0), "c": found(2, 4.0, y=half)}
    merged = merge_evaluations(by_child, False)
    assert merged is not None and merged[0].sums["examples"] == 1
    assert len(merged[0].to_bytes()) <= MAX_EVALUATION_BYTES
    assert (
        "the evaluation by b, c is left out: a sum has another shape than that by a" in caplog.text
    )
