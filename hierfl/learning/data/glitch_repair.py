"""Replaces the glitches in a node's samples by the median of their column.

The moments then describe the bulk of each column, and no cell has more influence on the training
than an ordinary one. Each node does so by itself, so nothing more travels, and sums stay sums. The
model is not involved: it gets new readings as they are, and can raise the alarm or extrapolate.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np
import torch

from hierfl.config import Config
from hierfl.datastats.facts import Facts
from hierfl.datastats.glitches import MIN_GAP, ColumnBulk, find_bulk
from hierfl.datastats.mismatches import name_numeric_inputs, name_numeric_targets
from hierfl.datastats.profile import MAX_PROFILED_COLUMNS
from hierfl.findings import Finding
from hierfl.learning.data.profiling import name_stored_inputs
from hierfl.learning.data.readers.array_samples import ArrayFileSamples
from hierfl.learning.data.samples import SampleSet, TableSamples, TensorSamples, WindowSamples
from hierfl.numerics.buffers import Array
from hierfl.units import join_names

INPUTS, TARGETS = 0, 1
"""The positions of the inputs and the targets in `TensorSamples.tensors`."""

Place = tuple[int, int]
"""`INPUTS` or `TARGETS`, and the position of a column among these."""

MAX_SEARCHED_VALUES = 50_000_000
"""The search for glitches copies the arrays of files into memory, so larger ones are left out."""


@dataclass(frozen=True)
class GlitchColumns:
    """The bulk and the name of each column that has glitches."""

    bulks: Mapping[Place, ColumnBulk] = field(default_factory=dict)
    names: Mapping[Place, str] = field(default_factory=dict)

    def repair(self, samples: SampleSet) -> SampleSet:
        """Return a copy of samples with medians for glitches; without glitches, the samples."""
        if not self.bulks:
            return samples
        rows = _get_rows(samples)
        if isinstance(rows, ArrayFileSamples):
            rows = copy(rows)
            rows.repair_batch = self._repair_tensors
            return rows
        assert isinstance(rows, TensorSamples)
        repaired = copy(rows)
        repaired.unrepaired = rows
        repaired.tensors = [
            tensor.clone(memory_format=torch.contiguous_format) for tensor in rows.tensors
        ]
        self._repair_tensors(repaired.tensors)
        return _replace_rows(samples, repaired)

    def _repair_tensors(self, tensors: Sequence[torch.Tensor]) -> None:
        for part, (positions, low, median, high) in self._bulks_by_part.items():
            table = _get_table(tensors, part)
            columns = table[:, positions]
            np.copyto(columns, median, "unsafe", where=(columns < low) | (columns > high))
            table[:, positions] = columns

    @cached_property
    def _bulks_by_part(self) -> dict[int, list[Array]]:
        """The positions, lows, medians and highs, [k] each; a garbled row can hit all columns."""
        rows = defaultdict(list)
        for (part, position), bulk in self.bulks.items():
            rows[part].append((position, bulk.low, bulk.median, bulk.high))
        return {part: [*map(np.array, zip(*rows[part], strict=True))] for part in rows}

    def keep_unknown(self, test: SampleSet, train: SampleSet) -> GlitchColumns:
        """Return those of a test set's glitches that are also far from the training samples.

        A small test set can have a single one of the events that the model has learnt.
        """
        if not self.bulks or not (train_tensors := _read_tensors(train)):
            return GlitchColumns()
        test_tensors = _read_tensors(test)
        bulks = {}
        for place, bulk in self.bulks.items():
            known = _get_column(train_tensors, place).astype(np.float64)
            reach = MIN_GAP * np.nanmax(np.abs(known - bulk.median), initial=0)
            low, high = min(bulk.low, bulk.median - reach), max(bulk.high, bulk.median + reach)
            widened = ColumnBulk(low, bulk.median, high)
            if widened.find_outside(_get_column(test_tensors, place)).any():
                bulks[place] = widened
        return GlitchColumns(bulks, self.names)


def find_glitches(config: Config, facts: Facts, samples: SampleSet) -> GlitchColumns:
    """Find the glitches in the readings of tables and arrays that are standardized.

    Args:
        config: the configuration.
        facts: the summary of these samples.
        samples: the samples, unprepared and in the order of their files.
    """
    # Noise protects a sample only if it has no say in how other samples are learnt. The noisy
    # moments come from histograms, and each gradient is clipped, so a glitch does no harm there.
    has_private_samples = config.is_noisy and config.data.is_own
    if config.data.glitches == "kept" or has_private_samples or config.data.dataset.sound:
        return GlitchColumns()
    if facts.inputs is None or not facts.shape:
        return GlitchColumns()
    rows = _get_rows(samples)
    if isinstance(rows, TensorSamples):
        inputs = name_stored_inputs(facts, rows, most=rows.tensors[INPUTS].shape[-1])
    else:
        inputs = name_numeric_inputs(facts, most=facts.shape[-1])
    if not (inputs or facts.columns) or len(tensors := _read_tensors(samples)) not in (1, 2):
        return GlitchColumns()
    names = {(INPUTS, at): name for at, name in inputs.items()}
    if facts.targets is not None:
        names |= {(TARGETS, at): name for at, name in name_numeric_targets(config, facts).items()}
    is_forecast = isinstance(samples, WindowSamples) and samples.horizon > 0
    witnesses = _list_witnesses(tensors, facts, is_forecast)
    found = {place: find_bulk(_get_column(tensors, place), witnesses[place[0]]) for place in names}
    return GlitchColumns({place: bulk for place, bulk in found.items() if bulk}, names)


def describe_glitches(*found: GlitchColumns) -> list[Finding]:
    """Return a warning that names the columns with glitches, but none of their values."""
    names = dict.fromkeys(one.names[place] for one in found for place in one.bulks)
    if not names:
        return []
    problem = (
        f"a few values of {join_names([*names])} are far from all others: the column's "
        "median replaces them in the scaling, the training and the run's metrics"
    )
    return [Finding("glitches", problem, "If they are real, set data.glitches: kept")]


def restore_glitches(samples: SampleSet) -> SampleSet:
    """Return samples as they were before `GlitchColumns.repair`; without a repair, the argument."""
    rows = _get_rows(samples)
    if isinstance(rows, ArrayFileSamples) and rows.repair_batch is not None:
        rows = copy(rows)
        rows.repair_batch = None
        return rows
    if isinstance(rows, TensorSamples) and rows.unrepaired is not None:
        return _replace_rows(samples, rows.unrepaired)
    return samples


def _list_witnesses(
    tensors: Sequence[torch.Tensor], facts: Facts, is_forecast: bool
) -> dict[int, Array]:
    """Return the columns in which an event of the inputs, or of the targets, would show."""
    inputs = tensors[INPUTS].detach().numpy()
    targets = np.zeros((len(inputs), 0))
    if facts.target_shape is not None and len(tensors) > TARGETS:
        targets = tensors[TARGETS].detach().reshape(len(inputs), -1).numpy()
        targets = targets[:, :MAX_PROFILED_COLUMNS]
    if is_forecast:  # the target is an input too, so only the next row can bear a reading out
        return {INPUTS: np.roll(targets, -1, 0), TARGETS: np.roll(inputs, 1, 0)}
    if inputs.ndim == 3:  # each sample is a series
        return {INPUTS: targets, TARGETS: inputs.mean(1)}
    return {INPUTS: targets, TARGETS: inputs}


def _get_table(tensors: Sequence[torch.Tensor], part: int) -> Array:
    """Return the inputs or the targets, [n, columns]; as a view if the tensor is contiguous."""
    values = tensors[part].detach().numpy()
    width = values.shape[-1] if part == INPUTS else math.prod(values.shape[1:])
    return np.asarray(values.reshape(-1, width))


def _get_column(tensors: Sequence[torch.Tensor], place: Place) -> Array:
    part, position = place
    return _get_table(tensors, part)[:, position]


def _get_rows(samples: SampleSet) -> SampleSet:
    return samples.rows if isinstance(samples, WindowSamples) else samples


def _read_tensors(samples: SampleSet) -> Sequence[torch.Tensor]:
    """Return the stored rows of tables and arrays, [n, ...] each; none for other samples."""
    rows = _get_rows(samples)
    if isinstance(rows, ArrayFileSamples) and rows.count_values() <= MAX_SEARCHED_VALUES:
        return rows.read_tensors(slice(None))
    return rows.tensors if isinstance(rows, TensorSamples) else ()


def _replace_rows(samples: SampleSet, rows: TensorSamples) -> SampleSet:
    if not isinstance(samples, WindowSamples):
        return rows
    windows = copy(samples)
    assert isinstance(rows, TableSamples)
    windows.rows = rows
    return windows
