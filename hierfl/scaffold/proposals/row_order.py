"""Finds out for `hierfl init` whether the order of a table's rows carries information.

A model should see windows of rows if the rows are a signal over time, but single rows if they are
independent samples. A table that is merely sorted can look like a signal. The functions here tell
these cases apart by statistics of the first rows, such as each column's autocorrelation.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import pairwise

import numpy as np

from hierfl.errors import DataError
from hierfl.numerics.buffers import Array
from hierfl.tables.columns import CategoryEncoder, TableColumns
from hierfl.tables.csv_file import CsvFile

MIN_PROBED_ROWS = 20
"""Fewer consecutive rows show no pattern."""

_PROBED_FILES = 12
_PROBED_ROWS = 10_000
_PROBED_LAGS = 8

ColumnValues = Mapping[str, Array]
"""The values of consecutive rows by column, float64 [n] each; words are numbered."""


def probe_columns(
    tables: Sequence[CsvFile], numbers: Sequence[str], words: Sequence[str] = ()
) -> list[ColumnValues]:
    """Return the first rows of some of the tables, so that the time does not grow with the data."""
    names = [*numbers, *words]
    encoders = {place: CategoryEncoder() for place in range(len(numbers), len(names))}
    probes: list[ColumnValues] = []
    for table in tables[:: 1 + len(tables) // _PROBED_FILES]:
        blocks = []
        with suppress(DataError):  # reported when the files are read
            for block in table.read_blocks(TableColumns(names, encoders)):
                blocks.append(block.rows)
                if sum(map(len, blocks)) >= _PROBED_ROWS:
                    break
        if sum(map(len, blocks)) >= MIN_PROBED_ROWS:
            probes.append(dict(zip(names, np.concatenate(blocks).T, strict=True)))
    return probes


def correlate_with_earlier_rows(pieces: Sequence[Array]) -> Array | None:
    """Return a column's rank correlation with itself 1 to 8 rows earlier; None if it is constant.

    Each piece of consecutive values is ranked alone, so differences between pieces do not count.
    """
    products = np.zeros(1 + _PROBED_LAGS)
    for piece in pieces:
        if len(values := piece[np.isfinite(piece)]) < MIN_PROBED_ROWS:
            continue
        _, inverse, counts = np.unique(values, return_inverse=True, return_counts=True)
        ranks = (np.cumsum(counts) - counts / 2)[inverse] / len(values) - 0.5
        products += [ranks[lag:] @ ranks[: len(ranks) - lag] for lag in range(len(products))]
    return products[1:] / products[0] if products[0] else None


def is_smooth(pieces: Sequence[Array], min_correlation: float = 0.5) -> bool:
    """Return whether the values in a column's pieces resemble their predecessors."""
    correlations = correlate_with_earlier_rows(pieces)
    return correlations is not None and bool(correlations[0] > min_correlation)


def oscillates(pieces: Sequence[Array]) -> bool:
    """Return whether the values in a column's pieces tend to be opposite to those shortly before.

    Sorting or grouping independent rows can only make neighbours more alike.
    """
    correlations = correlate_with_earlier_rows(pieces)
    if correlations is None:
        return False
    # Independent values in pieces of m rows correlate by -1 / m, with a standard error 1 / sqrt(n).
    rows = sum(np.isfinite(piece).sum() for piece in pieces)
    return bool(-correlations.min() > len(pieces) / rows + max(0.05, 4 / np.sqrt(rows)))


def is_clock(pieces: Sequence[Array]) -> bool:
    """Return whether a column nearly always rises, and by about the same step."""
    steps = np.concatenate([np.zeros(0), *map(np.diff, pieces)])
    if not len(steps) or (steps > 0).mean() < 0.98:
        return False
    usual = np.median(steps[steps > 0])
    return bool((abs(steps - usual) <= usual / 2).mean() >= 0.8)


def are_labelled_signals(probes: Sequence[ColumnValues], label: str) -> bool:
    """Return whether rows with a lasting label are signals, and not only sorted by their class."""
    if not probes:
        return False
    borders = [np.flatnonzero(np.diff(np.nan_to_num(probe[label], nan=-1))) + 1 for probe in probes]
    runs = {
        name: [
            run
            for probe, at in zip(probes, borders, strict=True)
            for run in np.split(probe[name], at)
        ]
        for name in probes[0]
    }
    columns = [
        pieces
        for pieces in runs.values()
        if correlate_with_earlier_rows(pieces) is not None and not is_clock(pieces)
    ]
    # Rows that are sorted by a size are smooth in all columns that depend on the size.
    is_sorted = any(map(_is_sorted_in_each_run, columns))
    signals = [oscillates(pieces) or (is_smooth(pieces) and not is_sorted) for pieces in columns]
    if 2 * sum(signals) > len(columns) or 3 * sum(map(oscillates, columns)) >= len(columns) > 0:
        return True
    # A signal that is sampled too slowly for its frequencies looks like independent noise.
    has_returning_class = any(
        len(at) >= len(np.unique(probe[label])) for probe, at in zip(probes, borders, strict=True)
    )
    return has_returning_class and 2 * sum(map(_differs_in_strength, columns)) > len(columns)


def _is_sorted_in_each_run(runs: Sequence[Array]) -> bool:
    """Return whether values only rise, or only fall, within runs; a clock also does across them."""
    steps = np.concatenate([*map(np.diff, runs)])
    direction = np.sign(np.nansum(steps))
    borders = np.array([after[0] - before[-1] for before, after in pairwise(runs)])
    restarts = 2 * (direction * borders < 0).sum() > len(borders)
    return bool(restarts and (direction * steps >= 0).all() and (steps != 0).mean() > 0.5)


def _differs_in_strength(runs: Sequence[Array]) -> bool:
    """Return whether the deviations of a column's runs differ clearly more than their means."""
    known = [run[np.isfinite(run)] for run in runs]
    moments = [(run.mean(), run.std()) for run in known if len(run) >= MIN_PROBED_ROWS]
    means, deviations = np.array(moments).T
    return bool(deviations.std() > max(2 * means.std(), 0.1 * deviations.mean()))


def counts_down(pieces: Sequence[Array]) -> bool:
    """Return whether values never rise in a piece, and often fall steadily, as a remaining life."""
    steady = 0
    for piece in pieces:
        steps = np.diff(piece[np.isfinite(piece)])
        if (steps > 0).any():
            return False
        if len(falls := steps[steps < 0]):
            is_usual = np.isclose(steps, np.median(falls), rtol=0.2, atol=0)
            # One step of the usual size is frequent in a sorted table too, but not five in a row.
            steady += (np.convolve(is_usual, np.ones(5)) == 5).sum()
    return bool(steady > 0.1 * sum(map(len, pieces)))
