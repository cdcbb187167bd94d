"""Which of a strategy's buffers the run takes."""

from __future__ import annotations

import numpy as np
import pytest

from hierfl.cloud.flower_strategy.buffers import correct_statistics
from hierfl.numerics.layout import Layout
from hierfl.rounds.aggregation import ChildResult

LAYOUT = Layout(("variance", "temperature", "mask"), ((1,), (), (1,)))


@pytest.mark.parametrize(
    ("reported", "known", "returned", "expected"),
    [
        ((2, 6), [], 2.5, 2.5),
        ((2, 6), [], 1, 1),  # a rejected round
        ((2, 6), [], -1, 5),
        ((2, 6), [], 7, 5),
        ((2, 6), [], np.nan, 5),
        ((2, np.nan), [], 2, 2),
        ((1, 1), ["variance"], 0.5, 1),  # momentum outlasts the last change
    ],
)
def test_only_statistics_out_of_range_are_averaged(reported, known, returned, expected):
    children = [
        ChildResult(share, 1.0, 0.0, np.float32([value, 1, -np.inf]).tobytes(), None)
        for share, value in zip((0.1, 0.3), reported, strict=True)
    ]
    buffers = np.float32([returned, 9, np.nan])
    before = np.float32([1, 1, -np.inf])
    is_replaced = correct_statistics(LAYOUT, buffers, before, children, {*known})
    assert is_replaced == (returned != expected)
    assert buffers.tolist() == [expected, 9, -np.inf]
