"""Secure sums of named arrays, such as the sums of an evaluation.

Devices tell their edge the names and shapes of their arrays, and mask the values.
"""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from hierfl.errors import PayloadError
from hierfl.limits import MIN_MASKED_BALLOTS
from hierfl.numerics.wide_integers import (
    FRACTION_BITS,
    LIMBS_PER_NUMBER,
    float_to_wide,
    join_summed_limbs,
    split_into_limbs,
)
from hierfl.secure.masks import MaskedSum, mask_ballot

NamedArrays = Mapping[str, NDArray[np.float64]]
ArrayShapes = Mapping[str, tuple[int, ...]]

MAX_SUMMED_VALUES = 10_000
"""The largest number of values in one sum; a device's part then has less than 1 MB."""

_MAX_VALUE = 2.0**170
_NOT_FINITE = 2.0**200
"""Stands for a value that is not finite or above `_MAX_VALUE`; no sum of others is near it."""


def describe_shapes(arrays: NamedArrays) -> ArrayShapes:
    """Return the shape of each array."""
    return {name: np.shape(array) for name, array in arrays.items()}


def count_masked_bytes(shapes: ArrayShapes) -> int:
    """Return the size of a device's part of a sum."""
    return 8 * (1 + LIMBS_PER_NUMBER * _count_values(shapes))


def encode_shapes(shapes: ArrayShapes) -> str:
    """Return names and shapes as JSON."""
    return json.dumps(shapes, separators=(",", ":"))


def decode_shapes(text: str) -> ArrayShapes:
    """Parse the result of `encode_shapes`.

    Raises:
        PayloadError: if the text is malformed.
    """
    try:
        shapes = {name: tuple(shape) for name, shape in json.loads(text).items()}
    except (ValueError, TypeError, AttributeError, RecursionError):
        raise PayloadError("shapes of a sum that are malformed") from None
    for shape in shapes.values():
        if len(shape) > 16 or not all(type(n) is int and 0 <= n < 1 << 24 for n in shape):
            raise PayloadError("an invalid shape of a sum")
    return shapes


def choose_summed_shapes(offers: Sequence[ArrayShapes]) -> ArrayShapes:
    """Return the arrays that at least three devices have, smallest first, as far as they fit."""
    counts = Counter(named_shape for shapes in offers for named_shape in shapes.items())
    frequent = [
        named_shape for named_shape, count in counts.most_common() if count >= MIN_MASKED_BALLOTS
    ]
    chosen = {}
    room = MAX_SUMMED_VALUES
    for name, shape in sorted(frequent, key=lambda named_shape: math.prod(named_shape[1])):
        if name not in chosen and math.prod(shape) <= room:
            chosen[name] = shape
            room -= math.prod(shape)
    return chosen


def mask_arrays(
    arrays: NamedArrays, shapes: ArrayShapes, added: Sequence[bytes], subtracted: Sequence[bytes]
) -> bytes:
    """Return a device's masked part of a sum, with 0 for the arrays that the device lacks.

    Args:
        arrays: the device's values.
        shapes: the arrays that are summed.
        added: see `mask_ballot`.
        subtracted: see `mask_ballot`.

    Raises:
        PayloadError: if the arrays are too large.
    """
    if _count_values(shapes) > MAX_SUMMED_VALUES:
        raise PayloadError(f"a request for a sum of more than {MAX_SUMMED_VALUES} values")
    own = describe_shapes(arrays)
    values = [
        value
        for name, shape in shapes.items()
        for value in np.ravel(arrays[name] if own.get(name) == shape else np.zeros(shape)).tolist()
    ]
    numbers = [
        float_to_wide(value if abs(value) <= _MAX_VALUE else _NOT_FINITE) for value in values
    ]
    return mask_ballot([], split_into_limbs(numbers), 0, 0, added, subtracted)


def add_masked_arrays(parts: Sequence[bytes], shapes: ArrayShapes) -> NamedArrays:
    """Return the sum of all devices' `mask_arrays`; NaN where a value was not finite.

    Raises:
        PayloadError: if a part is malformed, or the masks do not cancel.
    """
    total = MaskedSum(0, 0, LIMBS_PER_NUMBER * _count_values(shapes))
    for part in parts:
        total.add(part)
    numbers = join_summed_limbs(total.get_sums()[1], len(parts))
    values = np.array([number / (1 << FRACTION_BITS) for number in numbers])
    values[values > _NOT_FINITE / 2] = math.nan
    arrays = {}
    for name, shape in shapes.items():
        own, values = np.split(values, [math.prod(shape)])
        arrays[name] = own.reshape(shape)
    return arrays


def _count_values(shapes: ArrayShapes) -> int:
    return sum(map(math.prod, shapes.values()))
