"""The time that a forecast is for follows the calendar, the zone and the unit of its row."""

import numpy as np
import pytest

from hierfl.learning.inference.forecast_times import list_forecast_times
from hierfl.tables.times import parse_timestamps
from hierfl.units import DAY_S


@pytest.mark.parametrize(
    ("cells", "step_s", "expected"),
    [
        (["31.12.2024 23:30"], 900, "2025-01-01 00:00:00"),
        (["2025 1 17 23"], 3600, "2025-01-18 01:00:00"),
        (["2025-01-17T23:00:00+05:30"], 3600, "2025-01-18T01:00:00+05:30"),
        (["2025-01-17 23:00:00.5 -0800"], 0.1, "2025-01-17 23:00:00.700000-08:00"),
        (["2025-01-17T23:00:00Z"], 60, "2025-01-17T23:02:00Z"),
        (["1700000000"], 60, "1700000120"),
        (["1700000000123"], 0.1, "1700000000323"),
        (["1700000000123456789"], 1, "1700000002123456789"),
        (["2024-02-28"], DAY_S, "2024-03-01"),
        ([f"2025-06-{day:02}" for day in (5, 6, 9, 10, 11, 12)], DAY_S, "2025-06-16"),
        (["2024-01"], 31 * DAY_S, "2024-03-01"),
        (["2024-01-31", "2024-02-29"], 31 * DAY_S, "2024-04-30"),
        ([f"2025-01-17 10:0{minute}" for minute in range(6)], 3600, "2025-01-17 10:07:00"),
        (["2025-01-17 10:00"], None, None),
        (["2025-01-17 10:00", ""], 60, None),
    ],
)
def test_two_rows_after_the_last(cells, step_s, expected):
    previous_rows = np.arange(len(cells)) - 1
    times = list_forecast_times(cells, parse_timestamps(cells), previous_rows, 2, step_s)
    assert times[-1] == expected
