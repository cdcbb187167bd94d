"""Replaces the glitches in a node's samples by the median of their column.

The moments then describe the bulk of each column, and no cell has more influence on the training
than an ordinary one. Each node does so by itself, so nothing more travels, and sums stay sums. The
model is not involved: it gets new readings as they are, and can raise the alarm or extrapolate.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy
from dataclasses import dataclass, field

import numpy as np
import torch

from hierfl.config import Config
from hierfl.datastats.facts import Facts
from hierfl.datastats.glitches import MIN_GAP, ColumnBulk, find_bulk
from hierfl.datastats.mismatches import name_numeric_targets
from hierfl.datastats.profile import MAX_PROFILED_COLUMNS
from hierfl.findings import Finding
from hierfl.learning.data.preprocessing import PreparedSamples
from hierfl.learning.data.profiling import name_stored_inputs
from hierfl.learning.data.samples import SampleSet, TableSamples, TensorSamples, WindowSamples
from hierfl.numerics.buffers import Array
from hierfl.units import join_names

INPUTS, TARGETS = 0, 1
"""The positions of the inputs and the targets in `TensorSamples.tensors`."""

Place = tuple[int, int]
"""`INPUTS` or `TARGETS`, and the position of a column among these."""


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
        repaired = copy(rows)
        repaired.unrepaired = rows
        repaired.tensors = [
            tensor.clone(memory_format=torch.contiguous_format) for tensor in rows.tensors
        ]
        for place, bulk in self.bulks.items():
            column = _get_column(repaired, place)
            column[bulk.find_outside(column)] = bulk.median
        return _replace_rows(samples, repaired)

    def keep_unknown(self, test: SampleSet, train: SampleSet) -> GlitchColumns:
        """Return those of a test set's glitches that are also far from the training samples.

        A small test set can have a single one of the events that the model has learnt.
        """
        if not isinstance(train, TensorSamples | WindowSamples):
            return GlitchColumns()
        bulks = {}
        for place, bulk in self.bulks.items():
            known = _get_column(_get_rows(train), place).astype(np.float64)
            reach = MIN_GAP * np.nanmax(np.abs(known - bulk.median), initial=0)
            low, high = min(bulk.low, bulk.median - reach), max(bulk.high, bulk.median + reach)
            widened = ColumnBulk(low, bulk.median, high)
            if widened.find_outside(_get_column(_get_rows(test), place)).any():
                bulks[place] = widened
        return GlitchColumns(bulks, self.names)


def find_glitches(config: Config, facts: Facts, samples: SampleSet) -> GlitchColumns:
    """Find the glitches in readings that are in memory and are standardized.

    Args:
        config: the configuration.
        facts: the summary of these samples.
        samples: the samples, unprepared and in the order of their files.
    """
    rows = samples.rows if isinstance(samples, WindowSamples) else samples
    # Noise protects a sample only if it has no say in how other samples are learnt. The noisy
    # moments come from histograms, and each gradient is clipped, so a glitch does no harm there.
    has_private_samples = config.is_noisy and config.data.is_own
    if config.data.glitches == "kept" or has_private_samples or config.data.dataset.sound:
        return GlitchColumns()
    if facts.inputs is None or not isinstance(rows, TensorSamples) or len(rows.tensors) > 2:
        return GlitchColumns()
    inputs = name_stored_inputs(facts, rows, most=rows.tensors[INPUTS].shape[-1])
    if not inputs and not facts.columns:
        return GlitchColumns()
    names = {(INPUTS, at): name for at, name in inputs.items()}
    if facts.targets is not None:
        names |= {(TARGETS, at): name for at, name in name_numeric_targets(config, facts).items()}
    is_forecast = isinstance(samples, WindowSamples) and samples.horizon > 0
    witnesses = _list_witnesses(rows, facts, is_forecast)
    found = {place: find_bulk(_get_column(rows, place), witnesses[place[0]]) for place in names}
    return GlitchColumns({place: bulk for place, bulk in found.items() if bulk}, names)


def describe_glitches(*found: GlitchColumns) -> list[Finding]:
    """Return a warning that names the columns with glitches, but none of their values."""
    names = dict.fromkeys(one.names[place] for one in found for place in one.bulks)
    if not names:
        return []
    problem = (
        f"a few values of {join_names([*names])} are far from all others: the scaling, the "
        "training and the run's metrics take the column's median for them"
    )
    return [Finding("glitches", problem, "If they are real, set data.glitches: kept")]


def restore_glitches(samples: SampleSet) -> SampleSet:
    """Return samples, prepared or not, with the values that `GlitchColumns.repair` has replaced."""
    if isinstance(samples, PreparedSamples):
        prepared = copy(samples)
        prepared.samples = restore_glitches(samples.samples)
        return prepared
    rows = samples.rows if isinstance(samples, WindowSamples) else samples
    if isinstance(rows, TensorSamples) and rows.unrepaired is not None:
        return _replace_rows(samples, rows.unrepaired)
    return samples


def _list_witnesses(rows: TensorSamples, facts: Facts, is_forecast: bool) -> dict[int, Array]:
    """Return the columns in which an event of the inputs, or of the targets, would show."""
    inputs = rows.tensors[INPUTS].detach().numpy()
    targets = np.zeros((len(rows), 0))
    if facts.target_shape is not None and len(rows.tensors) > TARGETS:
        targets = rows.tensors[TARGETS].detach().reshape(len(rows), -1).numpy()
        targets = targets[:, :MAX_PROFILED_COLUMNS]
    if is_forecast:  # the target is an input too, so only the next row can bear a reading out
        return {INPUTS: np.roll(targets, -1, 0), TARGETS: np.roll(inputs, 1, 0)}
    if inputs.ndim == 3:  # each sample is a series
        return {INPUTS: targets.repeat(inputs.shape[1], 0), TARGETS: inputs.mean(1)}
    return {INPUTS: targets, TARGETS: inputs}


def _get_column(rows: TensorSamples, place: Place) -> Array:
    """Return the values of a column, [n]; they are a view if the tensor is contiguous."""
    part, position = place
    values = rows.tensors[part].detach().numpy()
    shape = (-1, values.shape[-1]) if part == INPUTS else (len(values), -1)
    return np.asarray(values.reshape(shape)[:, position])


def _get_rows(samples: SampleSet) -> TensorSamples:
    rows = samples.rows if isinstance(samples, WindowSamples) else samples
    assert isinstance(rows, TensorSamples)
    return rows


def _replace_rows(samples: SampleSet, rows: TensorSamples) -> SampleSet:
    if not isinstance(samples, WindowSamples):
        return rows
    windows = copy(samples)
    assert isinstance(rows, TableSamples)
    windows.rows = rows
    return windows
