"""Warns when a model gets data unlike its training data. This module needs no torch."""

from __future__ import annotations

import logging
import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

import numpy as np

from hierfl.config import Config
from hierfl.datastats.facts import Facts
from hierfl.datastats.mismatches import (
    MAX_NAMED,
    describe_other_unit,
    find_swapped_columns,
    find_usual_ranges,
    format_time_step,
    is_far_outside,
    is_stuck,
)
from hierfl.datastats.profile import (
    BLOCK_ROWS,
    MAX_PROFILED_COLUMNS,
    MIN_LEVEL_ROWS,
    ColumnRange,
    ColumnRanges,
    DataProfile,
    measure_ranges,
    select_ranges,
)
from hierfl.numerics.buffers import Array
from hierfl.units import join_names

log = logging.getLogger(__name__)

IN_MEMORY_SOURCE = "the data"
"""What warnings call inputs that are not from a file."""

MIN_ANOMALY_MODEL_FACTOR = 30.0
"""For a model of anomalies, a smaller factor is what the model is meant to find."""

STANDARD_GRAVITY = 9.81

MAX_TRACKED_SOURCES = 64
"""The number of files whose last rows are remembered, in case they grow."""

_CALENDAR_NAME_PATTERN = re.compile(
    r"(year|yr|season|quarter|month|mnth|week|weekday|day|hour)"
    r"([ _]?of[ _]?(year|month|week|day))?",
    re.IGNORECASE,
)


@dataclass
class _SourceState:
    """A file's rows that wait for the next check, and the ranges of the last check."""

    pending: list[Array] = field(default_factory=list)
    ranges: ColumnRanges = field(default_factory=dict)


class InputChecker:
    """Compares new data with a model's `DataProfile`; warns once per column, and once of the rate.

    Args:
        facts: the summary of the training data. Without a profile, nothing is checked.
        config: the model's configuration; None: only time steps are checked.
        finds_anomalies: whether unusual values are what the model is for. Only a file that has
            another unit, swapped or constant columns from its first rows on is reported then.
    """

    def __init__(
        self, facts: Facts, config: Config | None = None, finds_anomalies: bool = False
    ) -> None:
        self._profile = facts.profile or DataProfile()
        self._unreported = {**find_usual_ranges(config, facts)} if config and facts.profile else {}
        self._finds_anomalies = finds_anomalies
        self._checks_time_step = bool(self._profile.time_steps)
        self._sources: dict[str, _SourceState] = {}

    def check_time_steps(self, steps: Iterable[tuple[object, float]]) -> None:
        """Check the seconds between rows, each given with the name of its file."""
        for source, step in steps if self._checks_time_step else ():
            if not self._profile.has_time_step(step):
                self._checks_time_step = False
                log.warning(
                    "%s: rows are %s apart, but %s in the training data, so the model's answers "
                    "can be wrong. Record or resample at that rate, or train on data like these",
                    source,
                    format_time_step(step),
                    format_time_step(self._profile.time_steps[0][0]),
                )
                return

    def check_rows(self, source: str, names: Mapping[int, str], rows: Array) -> None:
        """Check the next rows of a file; rows that come one by one are checked in blocks.

        Args:
            source: the file's name.
            names: the names of the columns by position.
            rows: the unstandardized values, [n, f].
        """
        if not self._unreported or not len(rows) or not 0 < len(names) <= MAX_PROFILED_COLUMNS:
            return
        state = self._sources[source] = self._sources.pop(source, _SourceState())
        if len(self._sources) > MAX_TRACKED_SOURCES:
            del self._sources[next(iter(self._sources))]
        is_new_table = source == IN_MEMORY_SOURCE and len(rows) >= MIN_LEVEL_ROWS
        if state.ranges and self._finds_anomalies and not is_new_table:
            return
        # In the order of names, since a caller's arrays and its dicts have other layouts.
        places = sorted((name, i) for i, name in names.items())
        rows = rows[:, [i for _, i in places]]
        if len(rows) < MIN_LEVEL_ROWS and (state.ranges or self._finds_anomalies):
            state.pending.append(rows)
            if sum(map(len, state.pending)) < BLOCK_ROWS:
                return
            rows = np.concatenate(state.pending)
        state.pending.clear()
        ranges = measure_ranges(zip((name for name, _ in places), rows.T, strict=True))
        for name, found in ranges.items():
            last = state.ranges.get(name)
            if last and last.low == last.high == found.low == found.high:
                ranges[name] = replace(found, repeats=last.repeats + len(rows))
        state.ranges = ranges
        self.check_ranges(source, ranges, len(rows))

    def check_ranges(self, source: str, ranges: ColumnRanges, row_count: int) -> None:
        """Check the ranges that were measured on `row_count` rows of a file or folder."""
        usual = self._unreported
        ranges = select_ranges(ranges, [*usual])
        if row_count >= MIN_LEVEL_ROWS and (pair := find_swapped_columns(ranges, usual)):
            log.warning(
                "%s: %r and %r seem swapped: each has the range that the other had in the training "
                "data. If so, exchange them",
                source,
                *pair,
            )
            for name in pair:
                del ranges[name], usual[name]
        for name in [*filter(_CALENDAR_NAME_PATTERN.fullmatch, ranges)]:
            self._check_period(source, name, ranges.pop(name))
        findings = [
            f"{name!r} is {found} ({reason}; in training {usual.pop(name)})"
            for name, found in ranges.items()
            if (reason := self._describe_mismatch(name, found, usual[name], row_count))
        ]
        if findings:
            log.warning(
                "%s: %s, so the model's answers can be wrong. Check the sensor, convert the values "
                "to the unit of the training data, or train on data like these",
                source,
                join_names(findings, MAX_NAMED),
            )

    def _check_period(self, source: str, name: str, found: ColumnRange) -> None:
        """Check a column of the calendar, which has no sensor or unit, and may well be constant."""
        usual = self._unreported[name]
        if found.high < usual.low or found.low > usual.high:
            log.warning(
                "%s: %r is %s, but the training data cover only %s, so the model's answers can be "
                "less accurate. Train on a longer period, or without this column",
                source,
                name,
                found,
                self._unreported.pop(name),
            )

    def _describe_mismatch(
        self, name: str, found: ColumnRange, usual: ColumnRange, row_count: int
    ) -> str:
        if is_stuck(found, usual):
            return "constant, as from a stuck sensor"
        if self._finds_anomalies:
            return _describe_conversion(name, found, usual) if row_count >= MIN_LEVEL_ROWS else ""
        unit = describe_other_unit(name, found, usual)
        if not unit and is_far_outside(found, usual):
            return "far outside the usual range"
        return unit


def _describe_conversion(name: str, found: ColumnRange, usual: ColumnRange) -> str:
    """Describe another unit only if a fault of the machine is unlikely to look the same."""
    if not found.width:
        return ""
    for factor in (STANDARD_GRAVITY, 1 / STANDARD_GRAVITY):
        # Stronger vibration widens a range around its middle; only another unit moves gravity.
        fits = all(usual.contains(end / factor, usual.width / 4) for end in (found.low, found.high))
        has_gravity = usual.contains(math.copysign(max(1, 1 / factor), usual.middle))
        if fits and has_gravity and not usual.contains(0):
            return describe_other_unit(name, found, usual)
    return describe_other_unit(name, found, usual, MIN_ANOMALY_MODEL_FACTOR)
