"""How a node rounds and encodes one array of its reply, and how an edge averages such updates.

The node rounds the array's difference from an array that it has received, or the array itself, and
adds the rounding error to its next reply (error feedback, Karimireddy et al. 2019, arXiv
1901.09847). So the sum of a node's replies stays true, which control variates need. The server
limits the step; see `reply_history`.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hierfl.errors import PayloadError
from hierfl.flower.compression.arrays import Floats, compute_rms, take_sample, widen_floats
from hierfl.flower.compression.entropy import (
    Integers,
    PayloadReader,
    narrow_integers,
    pack_block,
    pack_integers,
    read_integers,
)
from hierfl.flower.compression.steps import (
    MAX_LEVEL,
    MIN_STEP,
    SKIPPED_HALVINGS_OF_CHANGES,
    Scale,
    Steps,
    fold_shape,
)

STEP_PER_CHANGE = 4.0
"""The largest step, relative to the root mean square of the difference."""

FIRST_STEP_PER_CHANGE = 1.0
"""Replaces `STEP_PER_CHANGE` as long as the server has set no limit, and for an edge's mean."""

MAX_RELATIVE_STEP = 3 / 4
"""The largest step, relative to the spread of the values."""

FIRST_RELATIVE_STEP = 1 / 4
"""Replaces `MAX_RELATIVE_STEP` as long as the server has set no limit."""

MAX_ERROR_PER_CHANGE = 4.0
"""The largest earlier error that is fed back, relative to the root mean square of the difference.

A larger error is dropped, or one wild reply would spoil the replies after it.
"""

NO_BASE = -1


class UpdateKind(NamedTuple):
    """What the levels of an update mean. Updates of one kind can be averaged.

    Attributes:
        base: the position of the request's array from which the levels are the difference, or
            `NO_BASE`.
        is_non_negative: whether the array has no value below zero.
    """

    base: int
    is_non_negative: bool


@dataclass(frozen=True)
class RoundedUpdate:
    """An array as a node sends it.

    Attributes:
        kind: the meaning of the levels.
        levels: the difference in steps, in the array's shape.
        steps: the step to which each value is rounded.
        zeroed: bool, in the array's shape: the values that have become zero; None: none has.
        least: the array's least value.
        greatest: the array's greatest value.
        error: the root mean square of the rounding error.
    """

    kind: UpdateKind
    levels: Integers
    steps: Steps
    zeroed: NDArray[np.bool_] | None
    least: float
    greatest: float
    error: float = 0.0

    def restore_difference(self, dtype: np.dtype[np.floating]) -> Floats:
        """Return the rounded difference, in float32 or float64."""
        folded = self.levels.reshape(fold_shape(self.levels.shape)).astype(dtype)
        with np.errstate(over="ignore"):  # only with a peer's malformed levels
            folded *= self.steps.expand(dtype)
        return folded.reshape(self.levels.shape)

    def to_bytes(self) -> bytes:
        """Return the payload: the base, three flags, and the other attributes."""
        base, is_non_negative = self.kind
        head = struct.pack("<i???", base, base != NO_BASE, is_non_negative, self.zeroed is not None)
        zeroed = b"" if self.zeroed is None else pack_block(np.packbits(self.zeroed).tobytes())
        tail = struct.pack("<ddd", self.least, self.greatest, self.error)
        return head + zeroed + self.steps.to_bytes() + pack_integers(self.levels) + tail

    @staticmethod
    def read_kind(reader: PayloadReader) -> UpdateKind:
        """Read only the beginning of a payload; raise PayloadError if it is too short."""
        return UpdateKind(*reader.read_fields("<ix?"))

    @classmethod
    def read(cls, reader: PayloadReader, shape: tuple[int, ...]) -> RoundedUpdate:
        """Read what `to_bytes` has written; raise PayloadError if it is malformed."""
        size = math.prod(shape)
        kind = cls.read_kind(reader)
        zeroed = None
        if reader.read_fields("<?")[0]:
            bits = np.frombuffer(reader.read_block((size + 7) // 8), np.uint8)
            zeroed = np.unpackbits(bits, count=size).view(bool).reshape(shape)
        steps = Steps.read(reader, shape)
        levels = read_integers(reader, size).reshape(shape)
        least, greatest, error = reader.read_fields("<ddd")
        if not (least <= greatest and 0 <= error < math.inf):
            raise PayloadError("an array has an impossible range")
        return cls(kind, levels, steps, zeroed, least, greatest, error)


@dataclass(frozen=True)
class Difference:
    """An array of a reply, relative to a received array or to zero, whichever is nearer.

    Attributes:
        values: the array, in at least float32.
        base: the received array; None: zero.
        change: the array minus the base.
        is_kept: bool, the values that are not zero; None: all, or there is no base.
        distance: the root mean square of the change of the kept values.
        scale: the scale of the array's values.
    """

    values: Floats
    base: Floats | None
    change: Floats
    is_kept: NDArray[np.bool_] | None
    distance: float
    scale: Scale

    @classmethod
    def measure(cls, values: Floats, base: Floats | None) -> Difference | None:
        """Compare an array with one of the same shape; return None if it is zero or not finite."""
        values = widen_floats(values)
        size = compute_rms(values)
        if not 0 < size < math.inf:
            return None
        if base is not None:
            with np.errstate(over="ignore", invalid="ignore"):
                base = base.astype(values.dtype, copy=False)
                change = values - base
                is_kept = None if values.all() else values != 0
                # Values that become zero are sent exactly, so they must not coarsen the step.
                distance = compute_rms(change if is_kept is None else change * is_kept)
            if distance < size:
                return cls(values, base, change, is_kept, distance, Scale.measure(values))
        scale = Scale.measure(values, SKIPPED_HALVINGS_OF_CHANGES)
        return cls(values, None, values, None, size, scale)

    @property
    def is_near_base(self) -> bool:
        """Whether the array is nearer to the base than its values are to each other."""
        return self.base is not None and self.distance < self.scale.spread


def round_update(
    values: Floats, base: Floats | None, position: int, error: Floats | None, max_step: float | None
) -> tuple[RoundedUpdate, Floats] | None:
    """Round an array of a reply; return it with its error, or None if it must travel as it is.

    Args:
        values: the array.
        base: a received array of the same shape; it is used if it is nearer than zero is.
        position: the position of `base` among the request's arrays.
        error: the error of the last reply, if there is one.
        max_step: the server's limit. None: the server has not seen this array yet. The array is
            then rounded only if it is nearer to `base` than its values are to each other.
    """
    if (difference := Difference.measure(values, base)) is None:
        return None
    if max_step is None:
        if not difference.is_near_base:
            return None
        max_step = min(
            FIRST_STEP_PER_CHANGE * difference.distance or math.inf,
            FIRST_RELATIVE_STEP * difference.scale.spread,
        )
    return round_difference(difference, position, error, max_step)


def round_difference(
    difference: Difference, position: int, error: Floats | None, max_step: float
) -> tuple[RoundedUpdate, Floats] | None:
    """Round with a step of about `max_step`, or a finer one; see `round_update`."""
    values = difference.values
    base = difference.base
    change = difference.change
    scale = difference.scale
    wanted = _add_error(change, difference.distance, error)
    limit = min(MAX_RELATIVE_STEP * scale.spread, scale.max_step, max_step)
    largest = float(max(change.max(), -change.min()))  # or the whole update could vanish
    steps = scale.make_steps(min(STEP_PER_CHANGE * difference.distance, largest, limit) or limit)
    if steps is None or (found := _find_levels(wanted, steps)) is None:
        return None
    least = float(values.min())
    kind = UpdateKind(NO_BASE if base is None else position, least >= 0)
    zeroed = None if difference.is_kept is None else ~difference.is_kept & (base != 0)
    if zeroed is not None and not zeroed.any():
        zeroed = None
    update = RoundedUpdate(kind, *found, zeroed, least, float(values.max()))
    if kind.is_non_negative:
        update = _keep_positive(update, values, base)
    left = _compute_error(update, wanted, 0.0 if base is None else base)
    error_size = compute_rms(left)
    return (replace(update, error=error_size), left) if math.isfinite(error_size) else None


def _compute_error(update: RoundedUpdate, wanted: Floats, base: Floats | float) -> Floats:
    """Return what the server lacks of a difference, once it has kept the values in their range."""
    error = update.restore_difference(wanted.dtype)
    error += base
    np.clip(error, update.least, update.greatest, out=error)
    error -= base
    np.subtract(wanted, error, out=error)
    if update.zeroed is not None:
        error[update.zeroed] = 0
    return error


def average_updates(
    updates: Iterable[tuple[RoundedUpdate, float]],
    dtype: np.dtype[np.floating],
    error: Floats | None,
) -> tuple[RoundedUpdate, Floats] | None:
    """Round the mean of updates of one kind, at least as finely as any of them; see `round_update`.

    Args:
        updates: at least one update, each with its share; the shares add up to 1.
        dtype: float32 or float64, in which the mean is calculated.
        error: the error of the last mean, if there is one.
    """
    pairs = iter(updates)
    first, share = next(pairs)
    mean = first.restore_difference(dtype) * dtype.type(share)
    steps = first.steps
    zeroed = first.zeroed
    least = first.least
    greatest = first.greatest
    errors = [share * first.error]
    for update, share in pairs:
        mean += update.restore_difference(dtype) * dtype.type(share)
        steps = Steps(
            min(steps.step, update.steps.step),
            np.maximum(steps.rows, update.steps.rows),
            np.maximum(steps.columns, update.steps.columns),
        )
        zeroed = None if zeroed is None or update.zeroed is None else zeroed & update.zeroed
        least = min(least, update.least)
        greatest = max(greatest, update.greatest)
        errors.append(share * update.error)
    distance = compute_rms(mean)
    if not math.isfinite(distance):
        return None
    wanted = _add_error(mean, distance, error)
    # The error of a mean is not averaged out by other nodes' errors, so its step is finer.
    finer = min(steps.step / 2, FIRST_STEP_PER_CHANGE * compute_rms(wanted) or math.inf)
    if (found := _find_levels(wanted, replace(steps, step=max(finer, 2 * MIN_STEP)))) is None:
        return None
    result = RoundedUpdate(first.kind, *found, zeroed, least, greatest)
    left = wanted - result.restore_difference(dtype)
    if zeroed is not None:
        left[zeroed] = 0
    return replace(result, error=math.hypot(*errors, compute_rms(left))), left


def _add_error(difference: Floats, distance: float, error: Floats | None) -> Floats:
    """Return a difference plus the earlier error, except in values that have not changed."""
    if error is None or error.shape != difference.shape:
        return difference
    if not compute_rms(error) <= MAX_ERROR_PER_CHANGE * distance:
        return difference
    wanted: Floats = np.multiply(error, difference != 0, dtype=difference.dtype)
    wanted += difference
    return wanted


def _find_levels(wanted: Floats, steps: Steps) -> tuple[Integers, Steps] | None:
    """Return the nearest levels with their steps; None if they are too large."""
    with np.errstate(over="ignore"):
        levels = wanted.reshape(fold_shape(wanted.shape)) / steps.expand(wanted.dtype)
    if not max(levels.max(), -levels.min()) < MAX_LEVEL:
        return None
    # One step of Lloyd's algorithm. If all values move equally far, they are then exact.
    sample = take_sample(levels).astype(np.float64)
    nearest = np.rint(sample)
    if nearest.any():
        factor = float((sample * nearest).sum() / (nearest * nearest).sum())
        if MIN_STEP <= steps.step * factor <= 1 / MIN_STEP:
            steps = replace(steps, step=steps.step * factor)
            levels /= factor
    return narrow_integers(np.rint(levels, out=levels)).reshape(wanted.shape), steps


def _keep_positive(update: RoundedUpdate, values: Floats, base: Floats | None) -> RoundedUpdate:
    """Raise the levels of positive values that rounding would turn into zero or less."""
    folded = fold_shape(values.shape)
    start = 0.0 if base is None else base.reshape(folded)
    lowest = np.floor(-start / update.steps.expand(values.dtype) + 0.001) + 1
    levels = update.levels.reshape(folded)
    is_lost = (values.reshape(folded) > 0) & (levels < lowest) & (values != base).reshape(folded)
    raised = np.where(is_lost, np.minimum(lowest, 2 * MAX_LEVEL), levels)
    return replace(update, levels=narrow_integers(raised).reshape(values.shape))
