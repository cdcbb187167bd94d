"""Finds out which samples of its data set a DataLoader can draw."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any

import numpy as np
import torch
from torch.utils import data as torch_data

from hierfl.errors import DataError
from hierfl.learning.runtime.seeding import seeded_rng
from hierfl.learning.runtime.user_code import guard_user_code

DRAWS_PER_SAMPLE = 20
"""A sampler is read until this many draws per sample of the data set have found no new sample."""

MAX_PASSES = 1000


@dataclass(frozen=True)
class SampledIndices:
    """The samples that a DataLoader can draw.

    Attributes:
        count: the length of the DataLoader's data set.
        indices: the indices of the samples that can be drawn, ascending.
        listed: the indices in the order in which the sampler lists them; None if the sampler has no
            fixed order.
        varies: whether the sampler's passes have different samples.
        repeats: whether a pass has some samples more often than others.
    """

    count: int
    indices: Sequence[int]
    listed: Sequence[int] | None
    varies: bool = False
    repeats: bool = False

    @property
    def subset(self) -> torch.Tensor | None:
        """The indices, int64 [n]; None if the DataLoader can draw the whole data set."""
        if len(self.indices) == self.count:
            return None
        return torch.tensor(self.indices, dtype=torch.int64)

    def select_groups(self, groups: Sequence[object]) -> Sequence[object]:
        """Return the group of each sample in `indices`.

        `groups` has a group for each sample of the data set, or for each sample in `listed`.

        Raises:
            DataError: if the number of groups fits neither the data set nor `listed`.
        """
        names = np.asarray(groups)
        for order in (range(self.count), self.listed):
            if order is not None and names.shape == (len(order),):
                by_index = dict(zip(order, names.tolist(), strict=True))
                return [by_index[index] for index in self.indices]
        raise DataError(
            f"Data.groups has the shape {names.shape}, but the data set of the DataLoader has "
            f"{self.count} samples",
            "Give a group for each of them, in their order, whichever the sampler draws.",
        )


def find_sampled_indices(loader: torch_data.DataLoader[Any], count: int) -> SampledIndices:
    """Return what a DataLoader can draw of the `count` samples of its data set.

    A sampler that draws other samples in each pass is read until it finds no further samples.

    Raises:
        DataError: if the DataLoader draws no indices of single samples, or an index is out of
            range.
    """
    with seeded_rng(0, user_code=True):
        first = _draw_pass(loader, count, 0)
        seen = {*first}
        is_fixed = True
        varies = False
        idle_draws = 0
        for epoch in range(1, MAX_PASSES):
            if len(seen) == count or idle_draws >= DRAWS_PER_SAMPLE * count:
                break
            drawn = _draw_pass(loader, count, epoch)
            if not drawn or (is_fixed := is_fixed and drawn == first):
                break
            varies = varies or {*drawn} != seen
            idle_draws = idle_draws + len(drawn) if seen.issuperset(drawn) else 0
            seen.update(drawn)
    repeats = not varies and len({*Counter(first).values()}) > 1
    return SampledIndices(count, sorted(seen), first if is_fixed else None, varies, repeats)


def _draw_pass(loader: torch_data.DataLoader[Any], count: int, epoch: int) -> list[int]:
    """Return the indices of one pass; for PyTorch's random samplers, all that they can draw."""
    batches = loader.batch_sampler
    if batches is None:
        raise DataError(
            "a DataLoader with batch_size=None has batches instead of samples",
            "Return a Dataset whose items are single samples.",
        )
    sampler: Any = batches.sampler if type(batches) is torch_data.BatchSampler else batches
    drawn: Iterable[Any]
    with guard_user_code("the sampler"):
        if type(sampler) is torch_data.RandomSampler:
            drawn = range(len(sampler.data_source))
        elif type(sampler) is torch_data.WeightedRandomSampler:
            drawn = sampler.weights.nonzero().flatten().tolist()
        elif type(sampler) is torch_data.SubsetRandomSampler:
            drawn = sampler.indices
        else:
            # A DistributedSampler gives a device its share; other epochs give others' shares.
            is_share = isinstance(sampler, torch_data.DistributedSampler)
            if hasattr(sampler, "set_epoch") and not is_share:
                sampler.set_epoch(epoch)
            drawn = chain.from_iterable(batches) if sampler is batches else sampler
        found = [*islice(drawn, 2 * DRAWS_PER_SAMPLE * count)]  # it may never end
    try:
        indices = [*map(int, found)]
    except (TypeError, ValueError):
        raise DataError("the sampler of a DataLoader must give whole numbers") from None
    if outside := [index for index in indices if not -count <= index < count]:
        raise DataError(f"a sampler has the index {outside[0]}, but there are {count} samples")
    return [index % count for index in indices]
