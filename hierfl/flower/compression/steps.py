"""Which arrays are rounded, and the steps to which their values are rounded.

An array has one step, which its change decides (Mitchell et al. 2022, arXiv 2201.02664). A row or a
column with much smaller values than the rest has a finer step: its input may be in other units,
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
"""The same for vectors, which are mostly biases, or the statistics of a normalization."""

MIN_SLICE_SIZE = 8
"""Fewer values than this say too little about the scale of a row or a column."""

MAX_HALVINGS = 40

SKIPPED_HALVINGS_OF_CHANGES = 2
"""The rows of a gradient differ much more than those of a model, and its errors are fed back."""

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
    return all(np.array_equal(one, np.rint(one)) for one in (take_sample(values, 64), values))


@dataclass(frozen=True)
class Steps:
    """The step of each value of an array: `step`, halved as often as its row or its column says.

    Attributes:
        step: the largest step.
        rows: uint8, the halvings along the first axis of `fold_shape`.
        columns: uint8, those along its last axis.
    """

    step: float
    rows: NDArray[np.uint8]
    columns: NDArray[np.uint8]

    def expand(self, dtype: np.dtype[np.floating]) -> Floats:
        """Return the steps in a shape that broadcasts to that of `fold_shape`."""
        rows, columns = (
            np.ldexp(self.step, -(one if one.any() else one[:1]).astype(np.int32))
            .clip(min=MIN_STEP)
            .astype(dtype)
            for one in (self.rows, self.columns)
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
    """How large an array's values are.

    Attributes:
        magnitude: their mean absolute value; not finite if a value is not.
        rows: see `Steps`.
        columns: see `Steps`.
        is_non_negative: whether no value is below zero.
        max_step: the step above which the smaller values of such an array would be lost.
    """

    magnitude: float
    rows: NDArray[np.uint8]
    columns: NDArray[np.uint8]
    is_non_negative: bool
    max_step: float

    @classmethod
    def measure(cls, values: Floats, *, is_model: bool = True) -> Scale:
        """Measure an array; the smallest values of a change, which is no model, do not matter."""
        sizes = np.abs(values).reshape(fold_shape(values.shape))
        with np.errstate(over="ignore"):
            by_row = sizes.mean(axis=(1, 2))
            by_column = sizes.mean(axis=(0, 1)) if sizes.shape[2] > 1 else by_row[:0]
            magnitude = float(by_row.mean())
        is_non_negative = bool(values.min() >= 0)
        max_step = math.inf
        sample = take_sample(sizes)
        if math.isfinite(magnitude) and (sample := np.sort(sample[sample > 0])).size:
            if is_non_negative:  # variances, for example, span many orders of magnitude
                max_step = 2 * float(sample[sample.size // 100])
            if is_model and max(values.shape) * MIN_SLICE_SIZE > values.size:
                # No slices show the scales. For normal values, this is about the mean.
                magnitude = min(magnitude, 8 * float(sample[sample.size // 10]))
        slack = 0 if is_model else SKIPPED_HALVINGS_OF_CHANGES
        halvings = (_count_halvings(by_row, slack), _count_halvings(by_column, slack))
        return cls(magnitude, *halvings, is_non_negative, max_step)

    def make_steps(self, step: float) -> Steps | None:
        """Return the steps of the array for a largest step; None if that is out of range."""
        return Steps(step, self.rows, self.columns) if MIN_STEP <= step <= 1 / MIN_STEP else None


def _count_halvings(magnitudes: Floats, slack: int) -> NDArray[np.uint8]:
    """Return how often the slices' typical magnitude can be halved before it is below each."""
    if magnitudes.size < 2:
        return np.zeros(1, np.uint8)
    with np.errstate(all="ignore"):
        halvings = np.log2(compute_rms(magnitudes.astype(np.float64)) / magnitudes)
    counts: NDArray[np.uint8] = (
        np.where(np.isfinite(halvings), halvings - slack, 0).clip(0, MAX_HALVINGS).astype(np.uint8)
    )
    return counts
