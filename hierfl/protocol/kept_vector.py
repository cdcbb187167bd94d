"""A vector that is kept in memory or in a checkpoint, and read block by block.

A device needs the base of a round again only at the round's end. With a large model, its memory is
needed for the gradient meanwhile.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from hierfl.errors import CheckpointError
from hierfl.numerics.buffers import Vector, blocks
from hierfl.protocol.checkpoint import seek_array
from hierfl.protocol.vectors import F32

BLOCK = 1 << 18  # coordinates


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
