"""A device's samples from tables in the order of time, held out or not, for its alarms."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch

from hierfl.config import Config
from hierfl.datastats.facts import Facts
from hierfl.learning.data.intact_rows import use_intact_rows
from hierfl.learning.data.preprocessing import InputStandardizer
from hierfl.learning.data.samples import WindowSamples
from hierfl.learning.splitting.row_layout import locate_rows
from hierfl.learning.training.node_data import NodeData, prepare_samples
from hierfl.numerics.buffers import Array

MAX_LOG_VALUES = 2_000_000
"""Of a longer log, the end of each series is kept; this bounds the memory."""


@dataclass(frozen=True)
class SampleLog:
    """Samples, series after series and by time.

    Attributes:
        inputs: prepared for the model, float32 [n, f] or [n, window, f].
        series: the number of each sample's series, ascending, [n].
        standard: how the inputs were scaled; None: not at all.
    """

    inputs: Array
    series: Array
    standard: InputStandardizer | None = None

    def select(self, is_kept: Array) -> SampleLog:
        """Return the log with only some samples, given as bool [n]."""
        return replace(self, inputs=self.inputs[is_kept], series=self.series[is_kept])

    @property
    def previous(self) -> Array:
        """The index of each sample's predecessor in its series, [n]; -1 if it has none."""
        return np.where(np.diff(self.series, prepend=-1), -1, np.arange(len(self.series)) - 1)


def find_latest(series: Array, share: float) -> Array:
    """Return which samples are in the last `share` of their series, bool [n]."""
    ends = np.searchsorted(series, series, "right")
    lengths = ends - np.searchsorted(series, series)
    return np.asarray(ends - np.arange(len(series)) <= np.ceil(share * lengths))


def read_sample_log(config: Config, data: NodeData, facts: Facts) -> SampleLog | None:
    """Return a node's log without its glitches; None unless the run raises alarms on tables."""
    if not (config.has_table_alarms and facts.shape and facts.columns):
        return None
    samples = data.glitches.repair(data.data.train)
    if isinstance(samples, WindowSamples):
        order, series = np.arange(len(samples)), samples.find_series()
    else:
        order, layout, _ = locate_rows(data.data.origins, len(samples))
        series = layout.series
    samples, is_usable = use_intact_rows(samples)
    if not is_usable.any():
        return None
    is_kept = is_usable.numpy()[order]
    order, series = order[is_kept], series[is_kept]
    is_kept = find_latest(series, MAX_LOG_VALUES / math.prod(facts.shape) / len(order))
    prepared = prepare_samples(config, data, samples, facts)
    batch = prepared.get_batch(torch.from_numpy(order[is_kept]))
    inputs = batch[0] if isinstance(batch, tuple | list) else batch
    standard = prepared.standard if isinstance(prepared.standard, InputStandardizer) else None
    return SampleLog(inputs.numpy(), series[is_kept], standard)


def join_logs(logs: Sequence[SampleLog]) -> SampleLog | None:
    """Return one log with the series of several that have the same scaling; None for none."""
    if not logs:
        return None
    series = np.concatenate([log.previous < 0 for log in logs]).cumsum()
    return SampleLog(np.concatenate([log.inputs for log in logs]), series, logs[0].standard)
