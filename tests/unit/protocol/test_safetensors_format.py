"""The files are byte for byte the same as the library's files."""

from __future__ import annotations

from io import BytesIO

import numpy as np
import pytest
import torch
from safetensors import numpy as library
from safetensors.torch import save

from hierfl.checkpoint.safetensors_format import (
    DTYPE_CODES,
    RawTensor,
    read_tensors,
    serialize_tensors,
)


def tensors() -> dict[str, torch.Tensor]:
    """One tensor of each dtype, a scalar, and an empty one."""
    made = {
        f"t{i}": torch.ones(i, 3).to(getattr(torch, name)) for i, name in enumerate(DTYPE_CODES)
    }
    return {**made, "scalar": torch.ones((), dtype=torch.int64), "empty": torch.zeros(0, 2)}


def parts(tensors: dict[str, torch.Tensor], metadata: dict[str, str] | None = None) -> bytes:
    described = {
        name: RawTensor(
            str(t.dtype).removeprefix("torch."),
            tuple(t.shape),
            t.reshape(-1).view(torch.uint8).numpy(),
        )
        for name, t in tensors.items()
    }
    return b"".join(serialize_tensors(described, metadata))


@pytest.mark.parametrize("metadata", [None, {"format": "pt"}])
def test_the_library_writes_the_same_bytes(metadata: dict[str, str] | None) -> None:
    assert parts(tensors(), metadata) == save(tensors(), metadata)


def test_arrays_are_read_as_the_library_reads_them() -> None:
    known = {name: t for name, t in tensors().items() if hasattr(np, str(t.dtype)[6:])}
    data = parts(known)
    file = BytesIO(b"before" + data)
    file.seek(6)
    found, expected = read_tensors(file), library.load(data)
    assert found.keys() == expected.keys()
    for name, array in found.items():
        assert array.dtype == expected[name].dtype and array.shape == expected[name].shape
        assert array.tobytes() == expected[name].tobytes()
        assert array.flags.writeable and array.flags.aligned
