"""Rows of arrays in several files, read when a batch needs them."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from copy import copy
from pathlib import Path
from typing import override

import numpy as np
import numpy.typing as npt
import torch

from hierfl.errors import DataError
from hierfl.learning.data.partition import SampleIndices
from hierfl.learning.data.samples import Batch, SampleSet, to_storage_dtype

FileArray = npt.NDArray[np.generic]


class ArrayFileSamples(SampleSet):
    """Rows of arrays in several files, possibly mapped into memory; a batch copies its rows.

    Args:
        parts: the arrays of each file, with a row per sample.
        files: the file of each part.
        keeps_float64: whether float64 inputs keep their dtype instead of becoming float32.

    Raises:
        DataError: if rows of two files have different shapes or types.
    """

    repair_batch: Callable[[Sequence[torch.Tensor]], None] | None = None
    """Replaces the glitches in the tensors of each batch, since the files stay as they are."""

    def __init__(
        self,
        parts: Sequence[tuple[FileArray, ...]],
        files: Sequence[Path],
        keeps_float64: bool = False,
    ) -> None:
        _check_rows_compatible(parts, files)
        self._parts = parts
        self._files = files
        self._keeps_float64 = keeps_float64
        self._dtypes = [
            np.result_type(*(array.dtype for array in arrays))
            for arrays in zip(*parts, strict=True)
        ]
        self._starts = np.cumsum([0, *(len(part[0]) for part in parts)])
        self._indices = torch.arange(int(self._starts[-1]))

    @override
    def __len__(self) -> int:
        """Return the number of rows."""
        return len(self._indices)

    @override
    def get_batch(self, where: torch.Tensor | slice) -> Batch:
        """Return some rows as (inputs, targets), or the inputs alone without targets."""
        leaves = self.read_tensors(where)
        return tuple(leaves) if len(leaves) > 1 else leaves[0]

    def read_tensors(self, where: torch.Tensor | slice) -> list[torch.Tensor]:
        """Return a copy of some rows of each array, [k, ...]."""
        files, rows = self._locate_rows(where)
        leaves = []
        for place, dtype in enumerate(self._dtypes):
            values = np.empty((len(rows), *self._parts[0][place].shape[1:]), dtype)
            for file in np.unique(files).tolist():
                values[files == file] = self._parts[file][place][rows[files == file]]
            leaf = torch.from_numpy(values)
            leaves.append(leaf if self._keeps_float64 and not place else to_storage_dtype(leaf))
        if self.repair_batch is not None:
            self.repair_batch(leaves)
        return leaves

    def count_values(self) -> int:
        """Return the number of values in the rows of all arrays."""
        return len(self) * sum(math.prod(array.shape[1:]) for array in self._parts[0])

    @override
    def take_subset(self, indices: torch.Tensor) -> ArrayFileSamples:
        """Return a subset of the rows, which are not copied."""
        subset = copy(self)
        subset._indices = self._indices[indices]
        return subset

    @override
    def describe_sample(self, index: int) -> str:
        (file,), (row,) = self._locate_rows(slice(index, index + 1))
        return f"row {row} of {self._files[file]}"

    def _locate_rows(self, where: torch.Tensor | slice) -> tuple[SampleIndices, SampleIndices]:
        """Return each selected sample's file index, and its row index within that file."""
        rows = self._indices[where].numpy()
        files = np.searchsorted(self._starts, rows, side="right") - 1
        return files, rows - self._starts[files]


def _check_rows_compatible(parts: Sequence[tuple[FileArray, ...]], files: Sequence[Path]) -> None:
    """Raise a DataError unless the rows of all files can be combined in one batch.

    Byte inputs and float inputs are not mixed: pixels would range to 255 in some files, and perhaps
    to 1 in others.
    """
    for part, file in zip(parts[1:], files[1:], strict=True):
        for place, (first, other) in enumerate(zip(parts[0], part, strict=True)):
            kinds = {
                array.dtype.kind if array.dtype.itemsize > 1 else "byte" for array in (first, other)
            }
            if first.shape[1:] != other.shape[1:] or (place == 0 and kinds == {"f", "byte"}):
                rows = f"{first.dtype} {first.shape[1:]} and {other.dtype} {other.shape[1:]}"
                raise DataError(f"{files[0]} and {file}: their rows are different: {rows}")
