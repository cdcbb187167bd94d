"""Which arrays are rounded, and the steps to which their values are rounded.

An array has one step, which its change decides (Mitchell et al. 2022, arXiv 2201.02664). A row or a
column whose values are much closer together has a finer step: its input may be in other units,
or a normalization may scale its output up.
"""

from __future__ import annotations

import math
import struct
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from hierfl.errors import PayloadError
from hierfl.flower.compression.arrays import Floats, compute_rms, take_sample
from hierfl.flower.compression.entropy import PayloadReader, pack_block

MAX_EXACT_SIZE = 1024
"""Arrays up to this size are not rounded: they cost little, and their values differ in scale."""

MAX_EXACT_VECTOR_SIZE = 2048
"""Vectors up to this size are not rounded: most are biases, or a normalization's statistics."""

MIN_SLICE_SIZE = 8
"""Fewer values than this say too little about the scale of a row or a column."""

MAX_HALVINGS = 40

SKIPPED_HALVINGS_OF_CHANGES = 2
"""The rows and columns of a reply that has no base, as a gradient, get so many fewer halvings.

The rows of a gradient differ much more than the rows of a model, and a gradient's errors are fed
back.
"""

MIN_RELATIVE_STEP = 2.0**-16
"""The smallest step, relative to the spread of the values. A smaller change is no change."""

DENSEST_EIGHTH_PER_SPREAD = 1 / 4
"""The shortest range with an eighth of a sample of normal values, in standard deviations."""

MAX_LEVEL = 2**22
"""The most steps in a value; up to here, float32 calculates with levels exactly."""

MIN_STEP = 2.0**-100
"""Far above the subnormal numbers of float32, which some processors take for zero."""


def is_small(values: Floats) -> bool:
    """Return whether an array is too small to be rounded."""
    is_vector = values.size in values.shape
    return values.size <= (MAX_EXACT_VECTOR_SIZE if is_vector else MAX_EXACT_SIZE)


def has_only_whole_numbers(values: Floats) -> bool:
    """Return whether floats are counts, a mask or the like, which must stay exact."""
    return all(np.array_equal(part, np.rint(part)) for part in (take_sample(values, 64), values))


@dataclass(frozen=True)
class Steps:
    """The step of each value of an array: `step`, halved as often as its row or its column says.

    Attributes:
        step: the largest step.
        rows: uint8, the halvings along the first axis of `fold_shape`.
        columns: uint8, the halvings along the last axis of `fold_shape`.
    """

    step: float
    rows: NDArray[np.uint8]
    columns: NDArray[np.uint8]

    def expand(self, dtype: np.dtype[np.floating]) -> Floats:
        """Return the steps in a shape that broadcasts to the result of `fold_shape`."""
        rows, columns = (
            np.ldexp(self.step, -(halvings if halvings.any() else halvings[:1]).astype(np.int32))
            .clip(min=MIN_STEP)
            .astype(dtype)
            for halvings in (self.rows, self.columns)
        )
        steps: Floats = np.minimum(rows[:, None, None], columns)
        return steps

    def to_bytes(self) -> bytes:
        """Return the step as float64, and a block with the halvings of rows and columns."""
        return struct.pack("<d", self.step) + pack_block(
            self.rows.tobytes() + self.columns.tobytes()
        )

    @classmethod
    def read(cls, reader: PayloadReader, shape: tuple[int, ...]) -> Steps:
        """Read what `to_bytes` has written for an array; raise PayloadError if it is malformed."""
        (step,) = reader.read_fields("<d")
        if not MIN_STEP <= step <= 1 / MIN_STEP:
            raise PayloadError(f"an array has the step {step}")
        rows, _, columns = fold_shape(shape)
        halvings = np.frombuffer(reader.read_block(rows + columns), np.uint8)
        return cls(step, halvings[:rows], halvings[rows:])


def fold_shape(shape: tuple[int, ...]) -> tuple[int, int, int]:
    """Return a shape as (first axis, all between, last axis).

    An outer axis counts as 1 unless it is long, and its slices are large enough for a scale.
    """
    size = math.prod(shape)
    axes = [length for length in shape if length > 1] or [1]
    rows, columns = (
        length if MIN_SLICE_SIZE <= length <= size // MIN_SLICE_SIZE else 1
        for length in (axes[0], axes[-1])
    )
    return rows, size // (rows * columns), columns


@dataclass(frozen=True)
class Scale:
    """How far apart an array's values are. The scale can only make a step finer.

    Attributes:
        spread: the standard deviation within a typical row or column, or less if the values form
            clusters; 0 or not finite if they cannot be rounded.
        rows: see `Steps`.
        columns: see `Steps`.
        max_step: the step above which the smaller values of a non-negative array would be lost.
    """

    spread: float
    rows: NDArray[np.uint8]
    columns: NDArray[np.uint8]
    max_step: float

    @classmethod
    @np.errstate(all="ignore")
    def measure(cls, values: Floats, skipped_halvings: int = 0) -> Scale:
        """Measure an array; each row and column gets `skipped_halvings` fewer halvings."""
        folded = values.reshape(fold_shape(values.shape))
        by_row = _measure_slices(folded - folded[:, :1, :1], "i")
        by_column = _measure_slices(folded - folded[:1, :1], "k") if folded.shape[2] > 1 else None
        spreads = [
            compute_rms(slice_spreads)
            for slice_spreads in (by_row, by_column)
            if slice_spreads is not None
        ]
        spread = min(filter(None, spreads), default=0.0)
        distinct = np.unique(take_sample(values))
        # Without rows or without columns, no slices may show that values differ in scale.
        if 1 in folded.shape[::2] and (count := distinct.size // 8) and math.isfinite(spread):
            densest = float((distinct[count:] - distinct[:-count]).min())
            spread = min(spread, 2 ** (skipped_halvings + 1) * densest / DENSEST_EIGHTH_PER_SPREAD)
        max_step = math.inf
        if distinct[0] >= 0 and (positive := distinct[distinct > 0]).size:
            # Variances, for example, span many orders of magnitude.
            max_step = 2 * float(positive[positive.size // 100])
        rows = count_halvings(by_row, skipped_halvings)
        return cls(spread, rows, count_halvings(by_column, skipped_halvings), max_step)

    def make_steps(self, step: float) -> Steps | None:
        """Return the steps of the array for a largest step; None if that is out of range."""
        return Steps(step, self.rows, self.columns) if MIN_STEP <= step <= 1 / MIN_STEP else None


def _measure_slices(shifted: Floats, axis: str) -> Floats:
    """Return the standard deviation of each slice along the axis "i" or "k" of a folded array.

    Each slice must be shifted by one of its values, or a large mean would swallow the result.
    """
    sums = np.einsum(f"ijk->{axis}", shifted).astype(np.float64)
    squares = np.einsum(f"ijk,ijk->{axis}", shifted, shifted)
    count = shifted.size // sums.size
    spreads: Floats = np.sqrt(np.abs(squares / count - (sums / count) ** 2))
    return spreads


def count_halvings(magnitudes: Floats | None, slack: int) -> NDArray[np.uint8]:
    """Return how often the slices' typical magnitude can be halved before it is below each."""
    if magnitudes is None or magnitudes.size < 2:
        return np.zeros(1, np.uint8)
    with np.errstate(all="ignore"):
        halvings = np.log2(compute_rms(magnitudes.astype(np.float64)) / magnitudes)
    counts: NDArray[np.uint8] = (
        np.where(np.isfinite(halvings), halvings - slack, 0).clip(0, MAX_HALVINGS).astype(np.uint8)
    )
    return counts
