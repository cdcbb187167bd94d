"""Gives an alarm samples that consist of rows without a glitch.

The median that repairs a glitch can break a relation between columns. An alarm would take that for
normal, or set its threshold by it. Leaving out each such sample would not do either: a few
glitches are in most long windows.
"""

from __future__ import annotations

import math
from copy import copy
from typing import override

import torch

from hierfl.learning.data.glitch_repair import restore_glitches
from hierfl.learning.data.preprocessing import PreparedSamples
from hierfl.learning.data.samples import Batch, SampleSet, list_tensors, replace_sample_parts

MAX_COMPARED_VALUES = 2_000_000
"""About this many values are in memory at once while the usable samples are found."""


def use_intact_rows(samples: SampleSet) -> tuple[SampleSet, torch.Tensor]:
    """Return samples, prepared or not, in whose series intact rows stand in for the repaired ones.

    Returns:
        the samples, which are the argument itself if it has no repairs; and which samples are
        usable, bool [n]. A sample is usable if at least half of its rows are intact.
    """
    if isinstance(samples, PreparedSamples):
        inner, is_usable = use_intact_rows(samples.samples)
        if inner is not samples.samples:
            samples = copy(samples)
            samples.samples = inner
        return samples, is_usable
    if not len(samples) or restore_glitches(samples) is samples:
        return samples, torch.ones(len(samples), dtype=torch.bool)
    intact = _IntactRowSamples(samples)
    return intact, intact.find_usable()


class _IntactRowSamples(SampleSet):
    """Wraps repaired samples, whose inputs are vectors [f] or series [steps, f]."""

    def __init__(self, repaired: SampleSet) -> None:
        self._repaired = repaired
        self._unrepaired = restore_glitches(repaired)

    @override
    def __len__(self) -> int:
        """Return the number of samples."""
        return len(self._repaired)

    @override
    def get_batch(self, where: torch.Tensor | slice) -> Batch:
        batch = self._repaired.get_batch(where)
        inputs, *rest = list_tensors(batch)
        if inputs.ndim != 3:
            return batch
        sources = choose_stand_ins(self._find_intact_rows(inputs, where))
        inputs = inputs.take_along_dim(sources[:, :, None], 1)
        return replace_sample_parts(batch, (inputs, *rest)) if rest else inputs

    @override
    def take_subset(self, indices: torch.Tensor) -> _IntactRowSamples:
        return _IntactRowSamples(self._repaired.take_subset(indices))

    def find_usable(self) -> torch.Tensor:
        """Return the samples of which at least half of the rows are intact, bool [n]."""
        size = math.ceil(MAX_COMPARED_VALUES / _read_inputs(self._repaired, slice(1)).numel())
        shares = [
            self._find_intact_rows(_read_inputs(self._repaired, chosen), chosen).float().mean(1)
            for chosen in torch.split(torch.arange(len(self)), size)
        ]
        return torch.cat(shares) >= 0.5

    def _find_intact_rows(self, inputs: torch.Tensor, where: torch.Tensor | slice) -> torch.Tensor:
        """Return which rows of repaired inputs are as in the file, bool [k, steps or 1]."""
        read = _read_inputs(self._unrepaired, where)
        return ((inputs == read) | read.isnan()).all(-1).reshape(len(inputs), -1)


def choose_stand_ins(is_intact: torch.Tensor) -> torch.Tensor:
    """Return the row that takes each row's place, int64 [k, steps], given bool [k, steps].

    A burst of glitches gets the intact rows before it in reverse, since the repetitions of a single
    row would give that row's score to the whole series.

    >>> choose_stand_ins(torch.tensor([[1, 1, 1, 0, 0, 1], [0, 1, 1, 1, 0, 1]]).bool()).tolist()
    [[0, 1, 2, 2, 1, 5], [2, 1, 2, 3, 3, 5]]
    """
    steps = torch.arange(is_intact.shape[1])
    counts = is_intact.cumsum(1)
    distances = steps - steps.where(is_intact, -1).cummax(1).values
    ranks = (counts - distances.clamp(min=1)).abs() % counts[:, -1:].clamp(min=1)
    return (~is_intact).argsort(dim=1, stable=True).gather(1, ranks)


def _read_inputs(samples: SampleSet, where: torch.Tensor | slice) -> torch.Tensor:
    return list_tensors(samples.get_batch(where))[0]
