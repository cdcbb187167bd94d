"""Lets hierfl read any number of samples through a `collate_fn` that needs whole batches."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from itertools import chain, cycle, islice
from typing import Any

import torch
from torch.utils import _pytree as pytree

from hierfl.learning.data.samples import Batch, convert_mappings_to_dicts, is_text_list
from hierfl.learning.runtime.seeding import seeded_rng
from hierfl.learning.runtime.user_code import guard_user_code


class WholeBatchCollator:
    """Calls a user's `collate_fn`, and fills up the batches whose size that function cannot handle.

    To summarize and split data, hierfl reads single samples and long runs of them. A `collate_fn`
    that needs the real batch size, such as a function that mixes pairs, would fail on these reads.
    So the samples are repeated until they fill whole batches, and the rows of the repeated samples
    are dropped from the result. If it has no such rows, an evaluation leaves samples out instead;
    see `count_whole`.

    Args:
        collate: the user's function.
        size: the real batch size, with which the user's function is known to work.
        items: samples for a trial, at most `size`.

    Raises:
        UserCodeError: if the function fails on a batch of the real size.
    """

    def __init__(self, collate: Callable[[list[Any]], Batch], size: int, items: list[Any]) -> None:
        self._filled_count = 0  # of the batches whose repeated samples could not be dropped
        self._items = items
        self._collate = collate
        self._size = size
        with guard_user_code("collate_fn"):
            self._axes = _count_axes(collate([*islice(cycle(items), size)]))

    def __call__(self, items: list[Any]) -> Batch:
        """Return the batch of some samples."""
        size = self._size
        if len(items) == size:
            return self._collate(items)
        with suppress(Exception):
            batch = self._collate([*items])
            if len(items) > 1 or size == 1 or not self._lacks_axis(batch):
                return batch
        filled = [*islice(cycle(items), -(-len(items) // size) * size)]
        batches = [self._collate(filled[at : at + size]) for at in range(0, len(filled), size)]
        trees = [*map(convert_mappings_to_dicts, batches)]
        if not all(_has_rows(leaf, size) for leaf in pytree.tree_leaves(trees, is_text_list)):
            self._filled_count += 1
            return batches[0] if len(batches) == 1 else self._collate(filled)
        return pytree.tree_map(
            lambda *parts: _join_rows(parts)[: len(items)], *trees, is_leaf=is_text_list
        )

    def count_whole(self, count: int) -> int:
        """Return how many of at most `count` samples make a batch in which none is repeated."""
        for fewer in range(count, 0, -1):
            before = self._filled_count
            with seeded_rng(0, user_code=True), suppress(Exception):
                self([*islice(cycle(self._items), fewer)])
                if self._filled_count == before:
                    return fewer
        return 0

    def _lacks_axis(self, batch: Batch) -> bool:
        """Return whether `squeeze` has taken the axis of the samples from a batch of one."""
        axes = _count_axes(batch)
        return len(axes) == len(self._axes) and axes != self._axes


def _count_axes(batch: Batch) -> list[int]:
    return [leaf.ndim for leaf in pytree.tree_leaves(batch) if isinstance(leaf, torch.Tensor)]


def _has_rows(leaf: Any, size: int) -> bool:
    return is_text_list(leaf) or (isinstance(leaf, torch.Tensor) and leaf.shape[:1] == (size,))


def _join_rows(parts: tuple[Any, ...]) -> Any:
    """Concatenate the same part of several batches; tensors are padded to one shape with zeros."""
    if is_text_list(parts[0]):
        return [*chain(*parts)]
    shape = [max(sizes) for sizes in zip(*(part.shape for part in parts), strict=True)]
    joined = parts[0].new_zeros(len(parts), *shape)
    for place, part in zip(joined, parts, strict=True):
        place[tuple(map(slice, part.shape))] = part
    return joined.flatten(0, 1)
