"""Tensors in the format of safetensors, written and read without copies.

The library can only convert whole files, which takes several times a model's size in memory.
"""

from __future__ import annotations

import json
import os
from collections.abc import Container, Mapping
from typing import Any, BinaryIO, NamedTuple

import numpy as np

from hierfl.numerics.buffers import PackedBits

DTYPE_CODES = {
    "uint64": "U64",
    "int64": "I64",
    "float64": "F64",
    "complex64": "C64",
    "float32": "F32",
    "uint32": "U32",
    "int32": "I32",
    "bfloat16": "BF16",
    "float16": "F16",
    "uint16": "U16",
    "int16": "I16",
    "float8_e4m3fn": "F8_E4M3",
    "float8_e5m2": "F8_E5M2",
    "int8": "I8",
    "uint8": "U8",
    "bool": "BOOL",
}
"""The names of dtypes in safetensors, by their names in NumPy and PyTorch, largest dtypes first."""

_DTYPE_ORDER = {name: place for place, name in enumerate(DTYPE_CODES)}
_NUMPY_DTYPES = {
    code: np.dtype(n) for n, code in DTYPE_CODES.items() if not n.startswith(("bf", "float8"))
}


class RawTensor(NamedTuple):
    """A NumPy or PyTorch tensor as its dtype name, shape and raw bytes.

    Attributes:
        dtype: a key of `DTYPE_CODES`.
        shape: the tensor's shape.
        data: the tensor's values in C order, as bytes.
    """

    dtype: str
    shape: tuple[int, ...]
    data: PackedBits


def serialize_tensors(
    tensors: Mapping[str, RawTensor], metadata: Mapping[str, str] | None = None
) -> list[bytes | memoryview]:
    """Return the parts of a safetensors file: the header, then views of the tensors' memory.

    The tensors are in the library's order, in which all are aligned: the largest dtypes first.

    Raises:
        KeyError: if a dtype is not in `DTYPE_CODES`.
    """
    entries: dict[str, object] = {"__metadata__": dict(metadata)} if metadata else {}
    ordered = sorted(tensors.items(), key=lambda named: (_DTYPE_ORDER[named[1].dtype], named[0]))
    end = 0
    for name, tensor in ordered:
        start = end
        end = end + tensor.data.nbytes
        entries[name] = {
            "dtype": DTYPE_CODES[tensor.dtype],
            "shape": tensor.shape,
            "data_offsets": [start, end],
        }
    text = json.dumps(entries, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    head = len(text).to_bytes(8, "little") + text
    return [head, *(tensor.data.data for _, tensor in ordered)]


def read_tensors(file: BinaryIO, names: Container[str] | None = None) -> dict[str, np.ndarray]:
    """Read the safetensors data at a file's position; each array gets its own memory.

    With `names`, the other arrays are left out.

    Raises:
        OSError: if the file cannot be read.
        ValueError, KeyError, TypeError, AttributeError: if the data are damaged.
    """
    head = read_json_header(file)
    start = file.tell()
    arrays = {}
    for name, entry in head.items():
        if names is not None and name not in names:
            continue
        first, end = entry["data_offsets"]
        file.seek(start + first)
        values = np.empty(_require_bytes_left(file, end - first), np.uint8)
        file.readinto(values.data)  # type: ignore[attr-defined]
        arrays[name] = values.view(_NUMPY_DTYPES[entry["dtype"]]).reshape(entry["shape"])
    return arrays


def seek_tensor(file: BinaryIO, name: str) -> None:
    """Move a file's position from the start of the safetensors data to the named tensor.

    Raises:
        OSError, ValueError, KeyError, TypeError: see `read_tensors`.
    """
    start, _ = read_json_header(file)[name]["data_offsets"]
    file.seek(start, os.SEEK_CUR)


def read_json_header(file: BinaryIO) -> Any:
    """Read and parse the JSON at a file's position, which follows its size in 8 bytes."""
    size = _require_bytes_left(file, int.from_bytes(file.read(8), "little"))
    return json.loads(file.read(size))


def _require_bytes_left(file: BinaryIO, size: int) -> int:
    """Return `size` if the file has that many bytes left, so that damage allocates no memory.

    Raises:
        ValueError: if there are fewer.
    """
    position = file.tell()
    left = file.seek(0, os.SEEK_END) - position
    file.seek(position)
    if not 0 <= size <= left:
        raise ValueError("the file is truncated")
    return size
