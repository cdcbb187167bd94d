"""A checkpoint: a node's state at the start of a round, and its format with a checksum.

A device needs the base of a round again only at the round's end. With a large model, its memory is
needed for the gradient meanwhile, so a `KeptVector` can stay in the file, to be read in blocks.
"""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, TypeVar

import numpy as np

from hierfl.errors import CheckpointError, OtherRelease
from hierfl.numerics.buffers import Vector, blocks
from hierfl.protocol import safetensors_format
from hierfl.protocol.safetensors_format import Tensor
from hierfl.protocol.vectors import F32
from hierfl.version import __version__

_FORMAT = 3
_MAGIC = b"hierfl checkpoint %d\n" % _FORMAT
_ANY_MAGIC = re.compile(rb"hierfl checkpoint ([0-9]+)\n?")
_EARLIER = {1: "f33766a", 2: "aceb35e"}
"""The last commits that read the formats before the first release."""
_CHECKSUM = 4  # bytes
_BLOCK = 1 << 20  # bytes
BLOCK = 1 << 18  # coordinates
_STATE = "state."
"""How the names of the arrays of a node's state in the algorithm begin."""

Json = str | int | float | bool | None | list["Json"] | dict[str, "Json"]
T = TypeVar("T")


@dataclass(frozen=True)
class Checkpoint:
    """The state that a node needs to repeat a round.

    Attributes:
        run: the run's identifier.
        round: the round that starts from this state.
        arrays: the arrays by name.
        values: other values by name, as JSON.
        config: the configuration keys that are the same at all nodes, as JSON.
        node: the name of the node, or of a part of it, whose state this is.
    """

    run: str
    round: int
    arrays: Mapping[str, np.ndarray]
    values: Mapping[str, Json]
    config: Mapping[str, Json] = field(default_factory=dict)
    node: str = ""

    def array(
        self, name: str, dtype: np.dtype | type, shape: tuple[int, ...] | None = None
    ) -> np.ndarray:
        """Return an array.

        Args:
            name: its name.
            dtype: the expected dtype.
            shape: the expected shape; None: one axis of any length.

        Raises:
            CheckpointError: if there is no such array.
        """
        return checked_array(self.arrays.get(name), name, dtype, shape)

    def payload(self, name: str) -> bytes:
        """Return an array of bytes, which `to_array` made.

        Raises:
            CheckpointError: if there is no such array.
        """
        return self.array(name, np.uint8).tobytes()

    def state_like(self, like: Mapping[str, np.ndarray]) -> dict[str, np.ndarray]:
        """Return the state in the algorithm, which `state_arrays` made; see `checked_like`."""
        return checked_like({name: self.arrays.get(_STATE + name) for name in like}, like)

    def value(self, name: str, kind: type[T]) -> T:
        """Return a value of exactly the type `kind`; a bool is not an int.

        Raises:
            CheckpointError: if there is no such value.
        """
        return checked_value(self.values, name, kind)

    def counts(self, name: str) -> list[int]:
        """Return a value that is a list of integers.

        Raises:
            CheckpointError: if there is no such value.
        """
        counts = self.value(name, list)
        if not all(type(count) is int for count in counts):
            raise CheckpointError(f"its value {name!r} is not a list of integers")
        return counts


def state_arrays(state: Mapping[str, np.ndarray]) -> dict[str, np.ndarray]:
    """Return the arrays of a node's state in the algorithm under their names in a checkpoint."""
    return {_STATE + name: array for name, array in state.items()}


def to_array(payload: bytes) -> np.ndarray:
    """Return bytes as an array, uint8, without a copy."""
    return np.frombuffer(payload, np.uint8)


def checked_array(
    array: np.ndarray | None, name: str, dtype: np.dtype | type, shape: tuple[int, ...] | None
) -> np.ndarray:
    """Return `array` if it has the expected dtype and shape (None: one axis of any length).

    Raises:
        CheckpointError: if it is None, or has another dtype or shape.
    """
    if array is None:
        raise CheckpointError(f"it has no array {name!r}")
    fits = array.ndim == 1 if shape is None else array.shape == shape
    if array.dtype != dtype or not fits:
        raise CheckpointError(f"its array {name!r} is {array.dtype}{list(array.shape)}")
    return array


def checked_like(
    arrays: Mapping[str, np.ndarray | None], like: Mapping[str, np.ndarray]
) -> dict[str, np.ndarray]:
    """Return the arrays with the names in `like`, if dtypes and numbers of axes are equal.

    Raises:
        CheckpointError: if one is missing or differs.
    """
    found = {}
    for name, example in like.items():
        array = arrays.get(name)
        alike = array is not None and array.ndim == example.ndim
        shape = array.shape if array is not None and alike else example.shape
        found[name] = checked_array(array, name, example.dtype, shape)
    return found


def checked_value(values: Mapping[str, Json], name: str, kind: type[T]) -> T:
    """Return a value of exactly the type `kind`; a bool is not an int.

    Raises:
        CheckpointError: if there is no such value.
    """
    value = values.get(name)
    if type(value) is not kind:
        raise CheckpointError(f"its value {name!r} is {value!r:.60}, not of type {kind.__name__}")
    return value


def to_parts(checkpoint: Checkpoint) -> list[bytes | memoryview]:
    """Serialize a checkpoint: magic bytes, CRC-32, header as JSON, arrays as safetensors.

    Returns:
        The parts of the file. The arrays are not copied, because they can be large.

    Raises:
        CheckpointError: if an array has a dtype that safetensors does not support.
    """
    head = json.dumps(
        {
            "node": checkpoint.node,
            "run": checkpoint.run,
            "round": checkpoint.round,
            "config": dict(checkpoint.config),
            "facts": dict(checkpoint.values),
            "release": __version__,
        }
    ).encode()
    head += b" " * (-(len(_MAGIC) + _CHECKSUM + len(head)) % 8)  # so that arrays are aligned
    tensors = {name: _tensor(array) for name, array in checkpoint.arrays.items()}
    try:
        arrays = safetensors_format.to_parts(tensors)
    except KeyError as error:
        raise CheckpointError(f"an array has the dtype {error.args[0]}") from None
    body = [len(head).to_bytes(8, "little"), head, *arrays]
    checksum = 0
    for part in body:
        checksum = zlib.crc32(part, checksum)
    return [_MAGIC, checksum.to_bytes(_CHECKSUM, "little"), *body]


def _tensor(array: np.ndarray) -> Tensor:
    data = np.ascontiguousarray(array).reshape(-1).view(np.uint8)
    return Tensor(array.dtype.name, array.shape, data)


def load(file: BinaryIO) -> Checkpoint:
    """Read a checkpoint file from its start; see `to_parts`.

    The file is read twice, because nothing is allocated before its checksum is known to be right.

    Raises:
        OSError: if the file cannot be read.
        CheckpointError: if it is damaged.
        OtherRelease: if it has another format.
    """
    magic, expected, checksum = file.read(len(_MAGIC)), file.read(_CHECKSUM), 0
    if (found := _ANY_MAGIC.fullmatch(magic)) and int(found[1]) != _FORMAT:
        raise _of_other_release(file, int(found[1]))
    while block := file.read(_BLOCK):
        checksum = zlib.crc32(block, checksum)
    if magic != _MAGIC:
        raise CheckpointError("it is damaged")
    if checksum.to_bytes(_CHECKSUM, "little") != expected:
        raise CheckpointError("it is damaged (its checksum is wrong)")
    file.seek(len(_MAGIC) + _CHECKSUM)
    try:
        head = safetensors_format.read_json(file)
        kinds = {"node": str, "run": str, "round": int, "config": dict, "facts": dict}
        node, run, round_, config, facts = (head[name] for name in kinds)
        if [type(head[name]) for name in kinds] != list(kinds.values()):
            raise TypeError("wrong types in its header")
        return Checkpoint(run, round_, safetensors_format.load(file), facts, config, node)
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise CheckpointError(f"it is damaged: {error}") from error


def _of_other_release(file: BinaryIO, number: int) -> OtherRelease:
    """Return the error for a checkpoint of another format; the header of a later one names it."""
    name = str(getattr(file, "name", ""))
    if number in _EARLIER:
        release = f"commit {_EARLIER[number]} of hierfl"
        return OtherRelease(
            name, "was written by an earlier release", f"Resume the run with {release}."
        )
    release = "a later release"
    with suppress(ValueError, KeyError, TypeError, RecursionError):
        release = f"hierfl {safetensors_format.read_json(file)['release']}"
    return OtherRelease(
        name,
        f"was written by {release}, and this is hierfl {__version__}",
        f"Install {release} to resume the run.",
    )


def seek_array(file: BinaryIO, name: str) -> None:
    """Move to an array in a checkpoint file.

    Raises:
        OSError: if the file cannot be read.
        CheckpointError: if the header is damaged. The checksum is not computed.
    """
    file.seek(len(_MAGIC) + _CHECKSUM)
    try:
        safetensors_format.read_json(file)
        safetensors_format.seek(file, name)
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise CheckpointError(f"its header is damaged: {error}") from error


@dataclass(frozen=True)
class InMemory:
    """A vector in memory, float32[d]."""

    vector: Vector

    def read(self) -> Iterator[tuple[slice, Vector]]:
        """Yield the places and the values of all blocks, in order."""
        for block in blocks(self.vector.size, BLOCK):
            yield block, self.vector[block]


@dataclass(frozen=True)
class InCheckpoint:
    """An array of a checkpoint.

    Attributes:
        path: the file.
        name: the array's name.
        d: the number of coordinates.
        checksum: the CRC-32 of the vector as little-endian float32.
    """

    path: Path
    name: str
    d: int
    checksum: int

    def read(self) -> Iterator[tuple[slice, Vector]]:
        """Yield the same as `InMemory.read`.

        Raises:
            CheckpointError: if the vector is not what was kept. Earlier blocks may be wrong then.
        """
        found = 0
        try:
            with self.path.open("rb") as file:
                seek_array(file, self.name)
                for block in blocks(self.d, BLOCK):
                    part = np.fromfile(file, F32, block.stop - block.start)
                    if part.size < block.stop - block.start:
                        break
                    found = zlib.crc32(part.data, found)
                    yield block, part.astype(np.float32, copy=False)
        except OSError as error:
            raise CheckpointError(f"cannot read {self.path}: {error.strerror}") from error
        if found != self.checksum:
            raise CheckpointError(f"{self.path} is damaged")


KeptVector = InMemory | InCheckpoint
