"""Recognizes long tables for `hierfl init`, and proposes the key `long` for them.

A long table has a row for each single reading, with its time, its sensor and its value, as in the
exports of Home Assistant and InfluxDB. A model needs a column for each sensor instead, and the key
`long` makes the reader convert the table.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import islice, pairwise
from typing import Any

import numpy as np

from hierfl.errors import DataError
from hierfl.learning.data.readers.column_roles import LABEL_COLUMN_NAMES, UNNAMED_COLUMN_PATTERN
from hierfl.numerics.buffers import Array
from hierfl.tables.cells import is_word_column
from hierfl.tables.columns import is_text_column
from hierfl.tables.csv_file import CsvFile, join_text_columns
from hierfl.tables.time_cells import is_date_or_time
from hierfl.tables.time_columns import find_time_columns
from hierfl.tables.times import parse_timestamps

SENSOR_COLUMN_PATTERN = re.compile(
    r"(sensor|entity|device|station|node|statistic)([ _]?(id|name))?|_?field|_?measurement"
    r"|metric|variable|parameter|quantity|topic|tag|channel|host|model",
    re.IGNORECASE,
)
"""Matches common names of a column that says which sensor a row is from."""

_VALUE_COLUMN_PATTERN = re.compile(r"_?value|val|state|reading|payload", re.IGNORECASE)

_BOOKKEEPING_COLUMN_PATTERN = re.compile(
    r"table|result|index|row|(\w+_)?id|qos|retain|mid|payloadlen", re.IGNORECASE
)
"""Matches the names of columns whose numbers are no readings, such as InfluxDB's `table`."""

_QUALITY_COLUMN_PATTERN = re.compile(r"quality|flags?", re.IGNORECASE)
"""Matches the names of columns whose words rate a reading, and are no part of a sensor's name."""

_HOME_ASSISTANT_COLUMNS = ("entity_id", "state")
"""The sensor and the value in Home Assistant's history; other columns are attributes."""

MAX_SAMPLED_FILES = 20
MAX_SAMPLED_BLOCKS = 50
"""The number of blocks that are sampled in all; exports have all rows of one sensor first."""

_ROUND_STEPS_S = {
    **{f"{count}ms": count / 1000 for count in (1, 2, 5, 10, 20, 50, 100, 200, 500)},
    **{f"{count}s": count for count in (1, 2, 5, 10, 15, 20, 30)},
    **{f"{count}min": 60 * count for count in (1, 2, 5, 10, 15, 20, 30)},
    **{f"{count}h": 3600 * count for count in (1, 2, 3, 6, 12, 24)},
}

Cells = Mapping[str, Sequence[str]]
"""The cells of each column, by its name."""


def propose_long_table(tables: Sequence[CsvFile]) -> dict[str, Any] | None:
    """Return the value of the key `long` if the tables have a row per reading; otherwise None.

    A long table has a time, one column of values, and columns that name the sensor. Either the
    names of these columns say so, or the sensors take turns or cover the same times.
    """
    first = max(tables, key=lambda table: len(table.sample_cells[0]))
    if len(first.sample_cells[0]) < 2:
        return None
    time = [
        first.names[position] for position in find_time_columns(first.sample_cells, first.names)
    ]
    others = _select_candidate_columns(first, time)
    value = _find_value_column(others)
    if not time or value is None:
        return None
    cells = sample_first_blocks([table for table in tables if table.names == first.names])
    sensor = _find_sensor_columns(cells, [name for name in others if name != value])
    if not sensor:
        return None
    row_count = len(cells[value])
    names = join_text_columns([cells[name] for name in sensor], row_count)
    times = parse_timestamps(join_text_columns([cells[name] for name in time], row_count))
    if not _is_long_table(first, sensor, value, names, times):
        return None
    step = _propose_step(names, times)
    if step is None:
        return None
    return {
        "time": time[0] if len(time) == 1 else time,
        "sensor": sensor[0] if len(sensor) == 1 else sensor,
        "value": value,
        "step": step,
    }


def _select_candidate_columns(table: CsvFile, time: Sequence[str]) -> Cells:
    """Return the sampled cells of the columns that may hold the sensors' names or the readings."""
    others = {
        name: cells
        for name, cells in zip(table.names, table.sample_cells, strict=True)
        if name not in time
        and not UNNAMED_COLUMN_PATTERN.fullmatch(name)
        and not is_date_or_time(cells[0])
    }
    if all(name in others for name in _HOME_ASSISTANT_COLUMNS):
        others = {name: others[name] for name in _HOME_ASSISTANT_COLUMNS}
    return others


def _is_long_table(
    table: CsvFile, sensor: Sequence[str], value: str, names: Sequence[str], times: Array
) -> bool:
    """Return whether the header, or else the order of the rows, shows a row for each reading.

    Args:
        table: the table whose header is judged.
        sensor: the columns that seem to name the sensor.
        value: the column of the readings.
        names: the name of the sensor in each sampled row.
        times: the time of each sampled row.
    """
    has_value_name = _VALUE_COLUMN_PATTERN.fullmatch(value) is not None
    has_sensor_name = any(map(SENSOR_COLUMN_PATTERN.fullmatch, sensor))
    if has_value_name and has_sensor_name:
        return True
    # Words after the only reading are usually its label.
    is_before_value = table.names.index(sensor[0]) < table.names.index(value)
    can_name_sensor = has_sensor_name or has_value_name or is_before_value
    return can_name_sensor and _are_sensors_parallel(names, times)


def _find_value_column(cells: Cells) -> str | None:
    """Return the only column that has readings; None if there is none, or there are several."""
    readings = [
        name
        for name, column in cells.items()
        if len({*column}) > 1
        and not is_text_column(column)
        and not SENSOR_COLUMN_PATTERN.fullmatch(name)
        and not _BOOKKEEPING_COLUMN_PATTERN.fullmatch(name)
    ]
    # The first sensor of an export can have words, such as on and off, or a constant value.
    readings = readings or [*filter(_VALUE_COLUMN_PATTERN.fullmatch, cells)]
    return readings[0] if len(readings) == 1 else None


def sample_first_blocks(tables: Sequence[CsvFile]) -> Cells:
    """Return the cells of the first rows of some tables with the same columns."""
    tables = tables[:MAX_SAMPLED_FILES]
    columns: list[list[str]] = [[] for _ in tables[0].names]
    for table in tables:
        with suppress(DataError):  # reported when the files are read
            for block in islice(table.read_cell_blocks(), MAX_SAMPLED_BLOCKS // len(tables)):
                for column, cells in zip(columns, block, strict=True):
                    column.extend(cells)
    return dict(zip(tables[0].names, columns, strict=True))


def _find_sensor_columns(cells: Cells, names: Sequence[str]) -> list[str]:
    """Return the fewest of the named columns that tell the sensors apart; [] if one is a label."""
    named = [*filter(SENSOR_COLUMN_PATTERN.fullmatch, names)]
    words = [name for name in names if name not in named and is_word_column(cells[name])]
    if not named and any(name.casefold() in LABEL_COLUMN_NAMES for name in words):
        return []
    words = [
        name
        for name in words
        if name.casefold() not in LABEL_COLUMN_NAMES and not _QUALITY_COLUMN_PATTERN.fullmatch(name)
    ]
    sensor: list[str] = []
    count = 1
    for name in (*sorted(named, key=lambda name: -len({*cells[name]})), *words):
        new_count = len({*zip(*(cells[column] for column in (*sensor, name)), strict=True)})
        if count < new_count <= len(cells[name]) / 2:
            sensor.append(name)
            count = new_count
    # The sample can end before the second sensor of Home Assistant or InfluxDB begins.
    return sensor or [name for name in named if name in ("entity_id", "_field")]


def _are_sensors_parallel(names: Sequence[str], times: Array) -> bool:
    """Return whether the names take turns in nearly all rows, or come with the same times again."""
    changes = np.array([before != after for before, after in pairwise(names)])
    steps = np.diff(times)
    if not changes.any():
        return False
    starts_again = (steps[changes] <= 0).mean() >= 0.5
    return bool(starts_again or changes.mean() > 0.95)


def _propose_step(names: Sequence[str], times: Array) -> str | None:
    """Return the round duration that is nearest to the usual time between a sensor's readings."""
    _, sensors = np.unique(names, return_inverse=True)
    steps = np.diff(times[np.argsort(sensors, kind="stable")])
    steps = abs(steps[np.diff(np.sort(sensors)) == 0])
    steps = steps[steps > 0]
    if not len(steps):
        return None
    usual_step = np.median(steps)
    return min(_ROUND_STEPS_S, key=lambda text: abs(np.log(_ROUND_STEPS_S[text] / usual_step)))
