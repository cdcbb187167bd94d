"""The positions of a model's named tensors in its flat vector."""

from __future__ import annotations

import json
import math
from dataclasses import dataclass
from functools import cached_property
from hashlib import sha256
from itertools import accumulate
from typing import Any

from numpy.typing import NDArray

from hierfl.errors import PayloadError

MAX_LAYOUT_JSON_CHARS = 1 << 22
"""The maximum length of a layout's JSON text, more than any model that a device can train needs."""

MAX_TENSOR_AXES = 64
"""The maximum number of axes of a tensor."""
MAX_TENSOR_COORDINATES = 1 << 48
"""The maximum number of coordinates of a tensor."""


@dataclass(frozen=True)
class Layout:
    """Named tensors, one after another in C order, in a vector of `d` coordinates.

    Args:
        names: the tensors' names, all different.
        shapes: the tensors' shapes; () is a scalar.

    Raises:
        ValueError: if a name is repeated, an extent is negative, or the lengths differ.

    >>> layout = Layout(("weight", "bias"), ((2, 3), (2,)))
    >>> layout.d, layout.sizes, layout.offsets
    (8, (6, 2), (0, 6))
    """

    names: tuple[str, ...]
    shapes: tuple[tuple[int, ...], ...]

    def __post_init__(self) -> None:
        if len(self.names) != len(self.shapes):
            raise ValueError(f"{len(self.names)} names for {len(self.shapes)} shapes")
        if len(set(self.names)) != len(self.names):
            raise ValueError("two tensors have the same name")
        if any(extent < 0 for shape in self.shapes for extent in shape):
            raise ValueError("a shape has a negative extent")

    @cached_property
    def sizes(self) -> tuple[int, ...]:
        """The number of coordinates of each tensor."""
        return tuple(math.prod(shape) for shape in self.shapes)

    @cached_property
    def offsets(self) -> tuple[int, ...]:
        """The index at which each tensor starts in the model's flat parameter vector."""
        return tuple(accumulate(self.sizes, initial=0))[:-1]

    @cached_property
    def slices(self) -> tuple[slice, ...]:
        """The slice that each tensor occupies in the model's flat parameter vector."""
        return tuple(
            slice(offset, offset + size)
            for offset, size in zip(self.offsets, self.sizes, strict=True)
        )

    @cached_property
    def d(self) -> int:
        """The number of coordinates of the whole vector."""
        return sum(self.sizes)

    def views(self, flat: NDArray[Any]) -> dict[str, NDArray[Any]]:
        """Return the tensors of `flat` (shape [d], any dtype) by name, as views.

        Raises:
            ValueError: if `flat` has another shape.
        """
        if flat.shape != (self.d,):
            raise ValueError(f"the vector has shape {flat.shape}, but the layout has ({self.d},)")
        return {
            name: flat[tensor].reshape(shape)
            for name, shape, tensor in zip(self.names, self.shapes, self.slices, strict=True)
        }

    def to_json(self) -> str:
        """Return canonical text: two layouts are equal if and only if their texts are equal."""
        tensors = list(zip(self.names, self.shapes, strict=True))
        return json.dumps(tensors, separators=(",", ":"), ensure_ascii=True)

    @classmethod
    def from_json(cls, text: str) -> Layout:
        """Return the layout that `to_json` wrote.

        Raises:
            PayloadError: if `text` is not such a layout.
        """
        if len(text) > MAX_LAYOUT_JSON_CHARS:
            raise PayloadError(f"a model layout of {len(text)} characters")
        try:
            tensors = json.loads(text)
        except (ValueError, RecursionError) as error:
            raise PayloadError(f"a model layout that is not JSON: {type(error).__name__}") from None
        if not isinstance(tensors, list) or not all(map(_is_valid_tensor_entry, tensors)):
            raise PayloadError(
                "a model layout that is not a list of pairs [name, [extent, ...]] of a valid size"
            )
        try:
            return cls(
                tuple(name for name, _ in tensors), tuple(tuple(shape) for _, shape in tensors)
            )
        except ValueError as error:
            raise PayloadError(f"an inconsistent model layout: {error}") from None

    def fingerprint(self) -> str:
        """Return the SHA-256 of the canonical text, in hexadecimal."""
        return sha256(self.to_json().encode("ascii")).hexdigest()


def _is_valid_tensor_entry(name_and_shape: object) -> bool:
    match name_and_shape:
        case [str(), list(shape)]:
            if len(shape) > MAX_TENSOR_AXES or not all(type(extent) is int for extent in shape):
                return False
            return (
                all(extent <= MAX_TENSOR_COORDINATES for extent in shape)
                and math.prod(shape) <= MAX_TENSOR_COORDINATES
            )
    return False
