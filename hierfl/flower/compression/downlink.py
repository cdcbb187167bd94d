"""The rule for one array on its way to a node.

Each value becomes the middle of the step in which it lies, so it keeps its sign, and zero stays
zero. Steps are powers of two, so all machines calculate the same bits. The rounded array does not
depend on what a node holds: the node gets the difference from the levels of its earlier array, or
the levels themselves. No error builds up, and the sender keeps no error for any node.
"""

from __future__ import annotations

import math
import struct
from dataclasses import dataclass

import numpy as np

from hierfl.flower.compression.arrays import Floats, compute_rms, narrow_floats, widen_floats
from hierfl.flower.compression.entropy import (
    Integers,
    PayloadReader,
    narrow_integers,
    pack_integers,
    read_integers,
)
from hierfl.flower.compression.steps import MAX_LEVEL, Scale, Steps, fold_shape

STEP_PER_CHANGE = 2.0
"""The step, relative to the root mean square of the array's last change."""

MAX_RELATIVE_STEP = 1 / 3
"""The largest step, relative to the values."""

FIRST_RELATIVE_STEP = 1 / 64
"""The step of an array without a known change. It may be pretrained, and never change."""

MIN_RELATIVE_STEP = 2.0**-16
"""The smallest step, relative to the values. A smaller change of each value is no change."""


@dataclass(frozen=True)
class RoundedArray:
    """An array as a node gets it.

    Attributes:
        levels: in the array's shape. For a value of v steps, the level is floor(v) if v is
            positive, and -1 - floor(-v) if v is negative.
        steps: the steps.
        has_zeros: whether the level 0 is kept for zeros, and positive levels are higher by 1.
        dtype: the array's dtype.
    """

    levels: Integers
    steps: Steps
    has_zeros: bool
    dtype: str

    def restore(self) -> Floats:
        """Return the rounded values."""
        values = self.levels.astype(np.promote_types(self.dtype, np.float32))
        if self.has_zeros:
            values -= np.sign(values) / 2
        else:
            values += 0.5
        folded = values.reshape(fold_shape(values.shape))
        with np.errstate(over="ignore"):  # only with a peer's malformed levels
            folded *= self.steps.expand(values.dtype)
        if self.dtype == "float16":  # in which half a step could become zero
            least = float(np.finfo(np.float16).smallest_subnormal)
            values = np.sign(values) * np.maximum(np.abs(values), least)
        return narrow_floats(values, self.dtype)

    def to_bytes(self, held: Floats | None) -> bytes:
        """Return the payload for a node that holds an earlier array of this shape, or none."""
        levels = self.levels
        if held is not None:
            levels = (levels - _find_levels(held, self.steps, self.has_zeros)).astype(np.int32)
        return struct.pack("<?", self.has_zeros) + self.steps.to_bytes() + pack_integers(levels)

    @classmethod
    def read(
        cls, reader: PayloadReader, shape: tuple[int, ...], dtype: str, held: Floats | None
    ) -> RoundedArray:
        """Read what `to_bytes` has written; raise PayloadError if it is malformed."""
        (has_zeros,) = reader.read_fields("<?")
        steps = Steps.read(reader, shape)
        levels = read_integers(reader, math.prod(shape)).reshape(shape)
        if held is not None:
            levels = _find_levels(held, steps, has_zeros).astype(np.int32) + levels
        return cls(levels, steps, has_zeros, dtype)


def round_array(
    values: Floats, earlier: Floats | None = None, earlier_step: float = 0.0
) -> RoundedArray | None:
    """Round an array; return None if it must travel as it is, as when a value is not finite.

    Args:
        values: the array.
        earlier: its last version, of the same shape, if there is one.
        earlier_step: the step of that version.
    """
    wide = widen_floats(values)
    scale = Scale.measure(wide)
    if not 0 < scale.magnitude < math.inf:
        return None
    if earlier is None:
        step = FIRST_RELATIVE_STEP * scale.magnitude
    else:
        with np.errstate(over="ignore"):
            step = STEP_PER_CHANGE * compute_rms(wide - earlier)
        # Each halving costs a bit per coordinate, so the step falls slowly, and does not waver.
        step = max(step, earlier_step / 2, MIN_RELATIVE_STEP * scale.magnitude)
        if 0.6 < step / earlier_step < 1.7:
            step = earlier_step
    step = min(step, MAX_RELATIVE_STEP * scale.magnitude, scale.max_step)
    steps = scale.make_steps(2.0 ** round(math.log2(step))) if 0 < step < 2.0**1000 else None
    if steps is None:
        return None
    has_zeros = not wide.all()
    levels = _find_levels(wide, steps, has_zeros)
    if max(levels.max(), -levels.min()) >= MAX_LEVEL:
        return None
    return RoundedArray(narrow_integers(levels), steps, has_zeros, values.dtype.name)


def _find_levels(values: Floats, steps: Steps, has_zeros: bool) -> Floats:
    """Return the levels of values as floats, at most `MAX_LEVEL` from zero; see `RoundedArray`."""
    wide = widen_floats(values)
    levels: Floats = np.abs(wide)
    folded = levels.reshape(fold_shape(wide.shape))
    with np.errstate(over="ignore"):
        folded /= steps.expand(wide.dtype)
    np.floor(levels, out=levels)
    np.fmin(levels, MAX_LEVEL, out=levels)
    if has_zeros:
        levels += 1
        levels *= np.sign(wide)
    else:
        levels += 0.5
        np.copysign(levels, wide, out=levels)
        levels -= 0.5
    return levels
