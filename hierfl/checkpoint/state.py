"""A checkpoint: a node's state at the start of a round, and its file format with a checksum."""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Container, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import BinaryIO

import numpy as np

from hierfl.checkpoint import safetensors_format
from hierfl.checkpoint.safetensors_format import RawTensor
from hierfl.errors import CheckpointError, IncompatibleReleaseError
from hierfl.migrate.checkpoints import (
    checksum_covers_format,
    migrate_checkpoint_arrays,
    migrate_checkpoint_header,
    refuse_unreleased_format,
)
from hierfl.version import __version__

_FORMAT_VERSION = 5
_MAGIC = b"hierfl checkpoint %d\n" % _FORMAT_VERSION
_MAGIC_PATTERN = re.compile(rb"hierfl checkpoint ([1-9][0-9]*)\n?")
_CHECKSUM_BYTES = 4
_READ_BLOCK_BYTES = 1 << 20
_STATE_PREFIX = "state."
"""The prefix of the names of the arrays that hold the algorithm's state."""

JsonValue = str | int | float | bool | None | list["JsonValue"] | dict[str, "JsonValue"]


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
        model: the tensors, classes and columns that the flat arrays stand for. Only the cloud
            stores this description; other nodes must have the cloud's model.
        release: the release of hierfl that has written the checkpoint.
    """

    run: str
    round: int
    arrays: Mapping[str, np.ndarray]
    values: Mapping[str, JsonValue]
    config: Mapping[str, JsonValue] = field(default_factory=dict)
    node: str = ""
    model: Mapping[str, JsonValue] = field(default_factory=dict)
    release: str = __version__

    def get_array(
        self, name: str, dtype: np.dtype | type, shape: tuple[int, ...] | None = None
    ) -> np.ndarray:
        """Return the checkpoint's array with this name, after checking its dtype and shape.

        Args:
            name: the array's name.
            dtype: the expected dtype.
            shape: the expected shape; None: one axis of any length.

        Raises:
            CheckpointError: if there is no such array.
        """
        return require_array(self.arrays.get(name), name, dtype, shape)

    def get_bytes(self, name: str) -> bytes:
        """Return the bytes that were stored under this name with `bytes_to_array`.

        Raises:
            CheckpointError: if there is no such array.
        """
        return self.get_array(name, np.uint8).tobytes()

    def get_algorithm_state(self, template: Mapping[str, np.ndarray]) -> dict[str, np.ndarray]:
        """Return the algorithm's state arrays, checked against the arrays in `template`."""
        return require_arrays_like(
            {name: self.arrays.get(_STATE_PREFIX + name) for name in template}, template
        )

    def get_value[T](self, name: str, kind: type[T]) -> T:
        """Return a value of exactly the type `kind`; a bool is not an int.

        Raises:
            CheckpointError: if there is no such value.
        """
        return require_value(self.values, name, kind)

    def get_int_list(self, name: str) -> list[int]:
        """Return a value that is a list of integers.

        Raises:
            CheckpointError: if there is no such value.
        """
        counts = self.get_value(name, list)
        if not all(type(count) is int for count in counts):
            raise CheckpointError(f"the checkpoint's value {name!r} is not a list of integers")
        return counts


def prefix_state_arrays(state: Mapping[str, np.ndarray]) -> dict[str, np.ndarray]:
    """Return an algorithm's state arrays under the names that they have in a checkpoint."""
    return {_STATE_PREFIX + name: array for name, array in state.items()}


def bytes_to_array(payload: bytes) -> np.ndarray:
    """Return bytes as an array, uint8, without a copy."""
    return np.frombuffer(payload, np.uint8)


def require_array(
    array: np.ndarray | None, name: str, dtype: np.dtype | type, shape: tuple[int, ...] | None
) -> np.ndarray:
    """Return `array` if it has the expected dtype and shape (None: one axis of any length).

    Raises:
        CheckpointError: if it is None, or has another dtype or shape.
    """
    if array is None:
        raise CheckpointError(f"the checkpoint has no array {name!r}")
    fits = array.ndim == 1 if shape is None else array.shape == shape
    if array.dtype != dtype or not fits:
        raise CheckpointError(
            f"the checkpoint's array {name!r} is {array.dtype}{list(array.shape)}, "
            f"not {np.dtype(dtype)}{'[n]' if shape is None else list(shape)}"
        )
    return array


def require_arrays_like(
    arrays: Mapping[str, np.ndarray | None], template: Mapping[str, np.ndarray]
) -> dict[str, np.ndarray]:
    """Return the arrays that `template` names, checking their dtypes and numbers of axes.

    Raises:
        CheckpointError: if an array is missing or differs.
    """
    found = {}
    for name, example in template.items():
        array = arrays.get(name)
        alike = array is not None and array.ndim == example.ndim
        shape = array.shape if array is not None and alike else example.shape
        found[name] = require_array(array, name, example.dtype, shape)
    return found


def require_value[T](values: Mapping[str, JsonValue], name: str, kind: type[T]) -> T:
    """Return `values[name]` if its type is exactly `kind`; a bool is not an int.

    Raises:
        CheckpointError: if there is no such value.
    """
    value = values.get(name)
    if type(value) is not kind:
        raise CheckpointError(
            f"the checkpoint's value {name!r} is {value!r:.60}, not of type {kind.__name__}"
        )
    return value


def serialize_checkpoint(checkpoint: Checkpoint) -> list[bytes | memoryview]:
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
            **({"model": dict(checkpoint.model)} if checkpoint.model else {}),
        }
    ).encode()
    head += b" " * (-(len(_MAGIC) + _CHECKSUM_BYTES + len(head)) % 8)  # so that arrays are aligned
    tensors = {name: _to_raw_tensor(array) for name, array in checkpoint.arrays.items()}
    try:
        arrays = safetensors_format.serialize_tensors(tensors)
    except KeyError as error:
        raise CheckpointError(f"an array has the dtype {error.args[0]}") from None
    body = [len(head).to_bytes(8, "little"), head, *arrays]
    checksum = zlib.crc32(_MAGIC)  # so that no damage makes it a file of an earlier format
    for part in body:
        checksum = zlib.crc32(part, checksum)
    return [_MAGIC, checksum.to_bytes(_CHECKSUM_BYTES, "little"), *body]


def _to_raw_tensor(array: np.ndarray) -> RawTensor:
    data = np.ascontiguousarray(array).reshape(-1).view(np.uint8)
    return RawTensor(array.dtype.name, array.shape, data)


def read_checkpoint(file: BinaryIO, arrays: Container[str] | None = None) -> Checkpoint:
    """Read a checkpoint file from its start; see `serialize_checkpoint`.

    The file is read twice, because nothing is allocated before its checksum is known to be right.
    With `arrays`, only those with these names are loaded.

    Raises:
        OSError: if the file cannot be read.
        CheckpointError: if it is damaged.
        IncompatibleReleaseError: if the file has a later format.
    """
    magic = _MAGIC_PATTERN.fullmatch(file.read(len(_MAGIC)))
    expected = file.read(_CHECKSUM_BYTES)
    if magic is None:
        raise CheckpointError("the checkpoint is damaged (its first bytes are wrong)")
    # Before the checksum: another format must be reported as such, not as damage.
    stored_format = int(magic[1])
    refuse_unreleased_format(stored_format, str(getattr(file, "name", "")))
    if stored_format > _FORMAT_VERSION:
        raise _make_later_release_error(file)
    checksum = zlib.crc32(magic[0]) if checksum_covers_format(stored_format) else 0
    while block := file.read(_READ_BLOCK_BYTES):
        checksum = zlib.crc32(block, checksum)
    if checksum.to_bytes(_CHECKSUM_BYTES, "little") != expected:
        raise CheckpointError("the checkpoint is damaged (its checksum is wrong)")
    file.seek(len(_MAGIC) + _CHECKSUM_BYTES)
    try:
        head = migrate_checkpoint_header(safetensors_format.read_json_header(file), stored_format)
        kinds = {"node": str, "run": str, "round": int, "config": dict, "facts": dict}
        node, run, round_, config, facts = (head[name] for name in kinds)
        if [type(head[name]) for name in kinds] != list(kinds.values()):
            raise TypeError("the header has values of the wrong type")
        tensors = migrate_checkpoint_arrays(
            safetensors_format.read_tensors(file, arrays), head, stored_format
        )
        model = dict(head.get("model", {}))
        return Checkpoint(run, round_, tensors, facts, config, node, model, str(head["release"]))
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise CheckpointError(f"the checkpoint is damaged: {error}") from error


def _make_later_release_error(file: BinaryIO) -> IncompatibleReleaseError:
    """Return the error for a checkpoint of a later format, naming the release that reads it."""
    name = str(getattr(file, "name", ""))
    release = "a later release"
    with suppress(ValueError, KeyError, TypeError, RecursionError):
        release = f"hierfl {safetensors_format.read_json_header(file)['release']}"
    return IncompatibleReleaseError(
        name,
        f"was written by {release}, and this is hierfl {__version__}",
        f"Install {release} to resume the run.",
    )


def seek_array(file: BinaryIO, name: str) -> None:
    """Move the position of a checkpoint file to the data of the named array.

    Raises:
        OSError: if the file cannot be read.
        CheckpointError: if the header is damaged. The checksum is not computed.
    """
    file.seek(len(_MAGIC) + _CHECKSUM_BYTES)
    try:
        safetensors_format.read_json_header(file)
        safetensors_format.seek_tensor(file, name)
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise CheckpointError(f"the checkpoint's header is damaged: {error}") from error
