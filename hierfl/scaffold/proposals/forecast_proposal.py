"""Proposes the window, the horizon and the inputs of a forecast, for `hierfl init --forecast`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from itertools import chain

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from hierfl.config.data_section import Csv
from hierfl.datastats.mismatches import format_time_step
from hierfl.errors import ConfigError
from hierfl.learning.data.readers.base import ReaderProposal
from hierfl.learning.data.readers.column_roles import ColumnRoles
from hierfl.numerics.buffers import Array
from hierfl.scaffold.proposals.column_roles import TIME_REASON
from hierfl.scaffold.proposals.log_timing import (
    LogTiming,
    find_series_columns,
    measure_log_timing,
)
from hierfl.tables.csv_file import CsvFile
from hierfl.tables.gaps import USUAL_MAX_GAP
from hierfl.tables.time_columns import find_time_columns, parse_time_columns
from hierfl.tables.time_cycles import CYCLE_SECONDS, count_months
from hierfl.units import DAY_S, HOUR_S, format_count, join_names

USUAL_WINDOW = 32
"""The rows of a window: more than a day of hours, four weeks of days, or two years of months."""

MAX_WINDOW = 200

MIN_WINDOW = 8
"""Gaps do not shorten a window below this number of rows; the window is padded instead."""

MIN_USED_SHARE = 0.8
"""The share of the possible samples that the length of the window must leave."""

MIN_CYCLES = 3
"""How many days, weeks or years a log must cover, so that a cycle is told from a trend."""

MIN_REST_SHARE = 0.02
"""A target rests if this share of its values is zero, or of its windows is quiet."""

MAX_QUIET_STEP = 0.1
"""The mean step of a quiet window, as a share of the mean step of its series."""

_SECONDS_PER_UNIT = {
    "ms": 0.001,
    "s": 1.0,
    "min": 60.0,
    "h": HOUR_S,
    "d": DAY_S,
    "w": CYCLE_SECONDS["week"],
    "mo": CYCLE_SECONDS["year"] / 12,
}
_HORIZON_PATTERN = re.compile(rf"([0-9]{{1,9}}(?:\.[0-9]+)?) ?({'|'.join(_SECONDS_PER_UNIT)})?")


def offer_forecast(proposal: ReaderProposal, tables: Sequence[CsvFile]) -> ReaderProposal:
    """Add the columns that can be forecast, if the rows have times that mostly rise."""
    columns = proposal.columns
    assert columns is not None
    table = max(tables, key=lambda table: len(table.sample_cells[0]))
    positions = find_time_columns(table.sample_cells, table.names)
    steps = np.diff(parse_time_columns(table.sample_cells, positions))
    if (steps > 0).sum() <= 4 * (steps < 0).sum():
        return proposal
    others = {*columns.categorical_columns, *(table.names[at] for at in positions)}
    readings = [name for name in columns.features if name not in others]
    return replace(proposal, forecast_choices=readings)


def propose_forecast(
    proposal: ReaderProposal, devices: Sequence[Sequence[CsvFile]], horizon: str
) -> ReaderProposal:
    """Return a proposal that forecasts the target from the past of the target and other columns.

    Args:
        proposal: the proposal so far, with the target, the task and the roles of the columns.
        devices: the training files of each device.
        horizon: a number of rows, or a duration such as "6h".

    Raises:
        ConfigError: if the target or the horizon does not fit the files.
    """
    target = proposal.target
    assert target is not None and proposal.columns is not None
    tables = [*chain(*devices)]
    settings = dict(proposal.settings)
    if "long" not in settings and (series := find_series_columns(tables, target)):
        settings["series"] = series
    columns = _select_inputs(proposal.columns, tables, target, settings.get("series", ()))
    if "long" not in settings:
        settings["max_gap"] = USUAL_MAX_GAP
    timing = measure_log_timing(devices, Csv(**settings), target)
    rows = count_horizon_rows(horizon, timing.step_s)
    if cycles := _choose_cycles(timing):
        settings["cycles"] = cycles
        settings["clock"] = "utc" if timing.is_utc or "long" in settings else "local"
    if len(timing.date_orders) == 1:  # the few rows that `predict` gets may not show the order
        settings["dates"] = timing.date_orders[0]

    wanted = _choose_window(timing.step_s, rows)
    window = _fit_window(wanted, rows, [stretch.rows for stretch in timing.stretches])
    gapless_window = _fit_window(wanted, rows, timing.series_rows)
    notes = ["`window` rows forecast the target `horizon` rows after the last of them."]
    if 0 < window < gapless_window:
        window = max(window, min(MIN_WINDOW, gapless_window))
        settings["padding"] = "first"
        notes.append("Rows are often lost, so `padding` completes the windows after each gap.")
    if not window and timing.stretches:
        longest = max(stretch.rows for stretch in timing.stretches)
        raise ConfigError(
            "--horizon",
            f"is {format_count(rows, 'row')}, but no series has more than {longest} without a gap",
            "Choose a shorter one, or collect more rows.",
        )
    proposal = replace(
        proposal,
        settings=settings,
        columns=columns,
        num_samples=0,
        data={"window": max(window, 2), "horizon": rows},
        notes=[*proposal.notes, *notes],
    )
    if proposal.task == "regression":
        options = _choose_model_options(timing.targets, proposal.data["window"])
        model = {"forecaster": options} if options else "forecaster"
        proposal = replace(proposal, model=model, sections={"loss": {"error": "absolute"}})
    return replace(proposal, summary=_describe_forecast(proposal, timing.step_s))


def count_horizon_rows(horizon: str, step_s: float | None) -> int:
    """Return the option `--horizon` in rows, given the seconds between two rows if known.

    Raises:
        ConfigError: if the horizon is malformed, or no whole number of rows from 1 up.

    >>> count_horizon_rows("3", None), count_horizon_rows("1.5h", 600.4)
    (3, 9)
    """
    match = _HORIZON_PATTERN.fullmatch(horizon)
    if match is None or not float(match[1]) or not (match[2] or match[1].isdecimal()):
        raise ConfigError(
            "--horizon",
            f"should be a number of rows from 1 up, or a duration such as 6h, not {horizon!r}",
            f"The units are {', '.join(_SECONDS_PER_UNIT)}.",
        )
    if not match[2]:
        return int(match[1])
    if step_s is None:
        raise ConfigError(
            "--horizon",
            f"{horizon} needs rows with times at a regular step, which the files do not have",
            "Give a number of rows. If the times are a spreadsheet's serial days, such as\n"
            "45663.25, format them as dates and save the files again.",
        )
    exact_step_s = count_months(step_s) * _SECONDS_PER_UNIT["mo"] or step_s
    rows = float(match[1]) * _SECONDS_PER_UNIT[match[2]] / exact_step_s
    if abs(rows - round(rows)) > 0.05 * rows:  # a logger's loop is often a little slow
        raise ConfigError(
            "--horizon",
            f"{horizon} is {rows:.3g} rows, which are {format_time_step(step_s)} apart",
            "Give a multiple of that, or a number of rows.",
        )
    return round(rows)


def _select_inputs(
    columns: ColumnRoles, tables: Sequence[CsvFile], target: str, series: Sequence[str]
) -> ColumnRoles:
    """Return the roles with the target and the other readings as the features."""
    table = max(tables, key=lambda table: len(table.sample_cells[0]))
    times = [table.names[at] for at in find_time_columns(table.sample_cells, table.names)]
    if target in times:
        raise ConfigError("--forecast", f"{target!r} is the time of a row", "Name a reading.")
    reasons = {
        **dict.fromkeys(columns.categorical_columns, "it is not numeric"),
        **columns.excluded,
        **dict.fromkeys(times, TIME_REASON),
        **dict.fromkeys(series, "it tells the series apart"),
    }
    reasons.pop(target, None)
    others = [name for name in columns.features if name not in (target, *reasons)]
    return replace(columns, features=[target, *others], excluded=reasons, text_columns=())


def _choose_model_options(targets: Sequence[Array], window: int) -> dict[str, float]:
    """Return the forecaster's options for a target that rests, given its values in each series."""
    options: dict[str, float] = {}
    values = np.concatenate([np.zeros(0), *targets])
    if len(values) and values.min() == 0 and (values == 0).mean() >= MIN_REST_SHARE:
        options["nonnegative"] = True
    steps = [abs(np.diff(series)) for series in targets if len(series) > window and np.ptp(series)]
    is_quiet = [
        sliding_window_view(changes, window - 1).mean(1) < MAX_QUIET_STEP * changes.mean()
        for changes in steps
    ]
    if steps and np.concatenate(is_quiet).mean() >= MIN_REST_SHARE:
        # A larger step than the mean step of the calmest series would add noise to its forecasts.
        options["min_step"] = float(
            f"{min(changes.mean() for changes in steps) / values.std():.1g}"
        )
    return options


def _choose_cycles(timing: LogTiming) -> list[str]:
    """Return the cycles that the logs cover several times, with several rows in each."""
    rows = max(timing.series_rows, default=1)
    step_s = timing.step_s or timing.span_s / rows
    return [
        name
        for name, cycle_s in CYCLE_SECONDS.items()
        if 2 * step_s <= cycle_s <= timing.span_s / MIN_CYCLES
    ]


def _choose_window(step_s: float | None, horizon: int) -> int:
    """Return the rows of a window: twice the horizon and, if that is not too long, over a day."""
    day_rows = round(DAY_S / step_s) + 1 if step_s else 0
    rows = max(USUAL_WINDOW, 2 * horizon)
    if day_rows <= MAX_WINDOW:
        rows = max(rows, day_rows)
    return min(MAX_WINDOW, rows)


def _fit_window(wanted: int, horizon: int, lengths: Sequence[int]) -> int:
    """Return the longest window up to `wanted` that suits stretches of these lengths; 0: none."""
    possible = np.array(lengths) - horizon
    counts = [(possible - earlier).clip(0).sum() for earlier in range(wanted)]
    return int(sum(count > MIN_USED_SHARE * counts[0] for count in counts))


def _describe_forecast(proposal: ReaderProposal, step_s: float | None) -> str:
    assert proposal.columns is not None
    rows = proposal.data["horizon"]
    lead = format_count(rows, "row")
    if step_s and (months := count_months(step_s)):
        lead += f" ({format_count(rows * months, 'month')})"
    elif step_s:
        lead += f" ({format_time_step(rows * step_s).partition(' (')[0]})"
    text = (
        f"forecast `{proposal.target}` {lead} ahead, from the last "
        f"{format_count(proposal.data['window'], 'row')} of "
        f"{join_names(proposal.columns.features, 6)}"
    )
    if cycles := proposal.settings.get("cycles"):
        text += f", and the time of the {' and '.join(cycles)}"
    return text
