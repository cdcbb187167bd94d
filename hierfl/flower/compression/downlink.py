"""How the server rounds and encodes one array of a request to a node.

Each value becomes the middle of the step in which it lies, so it keeps its sign, and zero stays
zero. Steps are powers of two, so all machines calculate the same bits. The rounded array does not
depend on what a node holds: the node gets the difference from the levels of its earlier array, or
the levels themselves. No error builds up, and the sender keeps no error for any node.
"""

from __future__ import annotations

import math
import struct
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from hierfl.errors import PayloadError
from hierfl.flower.compression.arrays import Floats, narrow_floats, widen_floats
from hierfl.flower.compression.entropy import (
    Integers,
    PayloadReader,
    narrow_integers,
    pack_integers,
    read_integers,
)
from hierfl.flower.compression.sensitivity import Sensitivity
from hierfl.flower.compression.steps import MAX_LEVEL, MIN_RELATIVE_STEP, Scale, Steps, fold_shape

MODEST_STEP_PER_CHANGE = 4.0
"""The `modest_step` of `Sensitivity.limit_step_by_spread` for an array of a request.

The step is relative to the root mean square of the array's last change.
"""

MAX_STEP_PER_CHANGE = 16.0
"""The largest step, relative to the root mean square of the array's last change."""

MAX_RELATIVE_STEP = 1 / 3
"""The largest step, relative to the spread of the values."""

FIRST_RELATIVE_STEP = 1 / 8
"""The largest step after an exact version, relative to the spread of the values.

At that time, nothing may be known of the nodes' sensitivity.
"""

RELATIVE_STEP_AFTER_LEAP = 1 / 32
"""The largest step after an exact version and a leap, relative to the spread of the values.

A leap is a change that exceeds half the spread. A training that is so far from its end can
still choose among solutions, and noise would influence that choice.
"""


class ValueRange(NamedTuple):
    """The least and the greatest value of an array, and their indices in C order."""

    least: float
    greatest: float
    least_index: int
    greatest_index: int

    @classmethod
    def measure(cls, values: Floats) -> ValueRange:
        """Return the range of finite values."""
        low = int(values.argmin())
        high = int(values.argmax())
        return cls(float(values.flat[low]), float(values.flat[high]), low, high)

    def impose(self, values: Floats) -> Floats:
        """Return a copy of rounded values that has exactly this range.

        Replies stay within their own range, so a narrower range would wear the extremes down.
        """
        with np.errstate(over="ignore"):  # only with a peer's malformed range
            clipped: Floats = np.clip(values, self.least, self.greatest)
            clipped.flat[[self.least_index, self.greatest_index]] = self.least, self.greatest
        return clipped

    def to_bytes(self) -> bytes:
        """Return the values as float64, and the indices as uint32."""
        return struct.pack("<ddII", *self)

    @classmethod
    def read(cls, reader: PayloadReader, size: int) -> ValueRange | None:
        """Read the range of `size` values, if bytes are left; raise PayloadError if malformed."""
        if reader.has_ended:
            return None
        found = cls(*reader.read_fields("<ddII"))
        if not (found.least <= found.greatest and max(found[2:]) < size):
            raise PayloadError("an array has an impossible range")
        return found


@dataclass(frozen=True)
class RoundedArray:
    """An array as a node gets it.

    Attributes:
        levels: in the array's shape. For a value of v steps, the level is floor(v) if v is
            positive, and -1 - floor(-v) if v is negative.
        steps: the step to which each value is rounded.
        has_zeros: whether the level 0 is kept for zeros, and positive levels are higher by 1.
        dtype: the array's dtype.
        value_range: the range of the exact array; None: the values are not clipped.
    """

    levels: Integers
    steps: Steps
    has_zeros: bool
    dtype: str
    value_range: ValueRange | None = None

    def restore_within_range(self) -> Floats:
        """Return the values that an app gets."""
        values = self.restore()
        return values if self.value_range is None else self.value_range.impose(values)

    def restore(self) -> Floats:
        """Return the middles of the steps, from which the next version is coded."""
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
        head = struct.pack("<?", self.has_zeros) + self.steps.to_bytes()
        tail = b"" if self.value_range is None else self.value_range.to_bytes()
        return head + pack_integers(levels) + tail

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
        return cls(levels, steps, has_zeros, dtype, ValueRange.read(reader, levels.size))


def round_array(
    values: Floats, change: float, sensitivity: Sensitivity, earlier_step: float
) -> RoundedArray | None:
    """Round an array; return None if it must travel as it is, as when a value is not finite.

    Args:
        values: the array.
        change: the root mean square of its change since its last version.
        sensitivity: how training has responded to its earlier rounding errors.
        earlier_step: the step of its last version; 0 if that was exact.
    """
    scale = Scale.measure(widen_floats(values))
    if not 0 < scale.spread < math.inf:
        return None
    has_leapt = not earlier_step and change > scale.spread / 2
    by_change = min(MAX_STEP_PER_CHANGE * change, sensitivity.limit_step_by_change(change))
    step = min(
        max(by_change, MIN_RELATIVE_STEP * scale.spread),
        sensitivity.limit_step_by_spread(scale.spread, MODEST_STEP_PER_CHANGE * change),
        (RELATIVE_STEP_AFTER_LEAP if has_leapt else MAX_RELATIVE_STEP) * scale.spread,
        2 * earlier_step or FIRST_RELATIVE_STEP * scale.spread,
    )
    # Each halving costs a bit per coordinate, so the step must not waver.
    if 0.6 * earlier_step < step < 1.7 * earlier_step:
        step = earlier_step
    rounded = round_to_step(values, scale, min(step, scale.max_step))
    return None if rounded is None else replace(rounded, value_range=ValueRange.measure(values))


def round_to_step(values: Floats, scale: Scale, step: float) -> RoundedArray | None:
    """Round with the power of two that is nearest to `step`; None if levels would be too large."""
    steps = scale.make_steps(2.0 ** round(math.log2(step))) if 0 < step < 2.0**1000 else None
    if steps is None:
        return None
    wide = widen_floats(values)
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
