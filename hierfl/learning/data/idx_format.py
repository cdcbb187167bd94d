"""Reads IDX files, the format of MNIST and Fashion-MNIST."""

from __future__ import annotations

import gzip
import hashlib
import os
import zlib
from pathlib import Path
from typing import IO, cast

import numpy as np
import numpy.typing as npt
from filelock import lock_descriptor

from hierfl.errors import DataError
from hierfl.learning.runtime.dataset_sources import (
    get_cache_folder,
)
from hierfl.process.replace_file import rename_path

_DOWNLOAD_AGAIN_HINT = "remove it, then run `hierfl data get`"

_READ_CHUNK_BYTES = 1 << 20

_MIN_CACHED_COPY_BYTES = 1 << 20
"""The size in bytes from which an uncompressed copy of a compressed file is kept."""


def read_idx(path: Path) -> npt.NDArray[np.uint8]:
    """Return the array in an IDX file of unsigned bytes (MNIST's format), plain or gzipped.

    torchvision's reader does not support compressed files, and importing torchvision takes more
    memory than a device's share of the data.

    Format: two zero bytes, the type (8: unsigned byte), the number of dimensions, each dimension
    as a big-endian uint32, then the values.

    Raises:
        DataError: if the file is missing, incomplete or in another format.
    """
    try:
        if path.suffix == ".gz" and path.stat().st_size >= _MIN_CACHED_COPY_BYTES:
            return _map_uncompressed_copy(path)
        return _read_idx_file(path)
    except (OSError, EOFError, zlib.error) as error:
        raise DataError(f"{path}: {error}", _DOWNLOAD_AGAIN_HINT) from error


def _map_uncompressed_copy(path: Path) -> npt.NDArray[np.uint8]:
    """Return the values of a compressed file, mapped from an uncompressed copy in the cache.

    Decompressing Fashion-MNIST takes half a second and 50 MB in each process; the copy is made only
    once per machine. If the copy cannot be written, the compressed file is read.
    """
    file_stat = path.stat()
    # Size and modification time are in the key, so a replaced file gets a new copy.
    cache_key = f"{path.resolve()} {file_stat.st_size} {file_stat.st_mtime_ns}"
    digest = hashlib.sha256(cache_key.encode(errors="surrogateescape")).hexdigest()
    copy = get_cache_folder() / "unpacked" / f"{digest[:16]}.npy"
    try:
        copy.parent.mkdir(parents=True, exist_ok=True)
        with copy.with_suffix(".lock").open("ab") as lock:
            lock_descriptor(lock.fileno())  # only one process makes the copy
            if not copy.exists():
                partial_file = copy.with_suffix(".part")
                with partial_file.open("wb") as file:
                    np.save(file, _read_idx_file(path))
                    file.flush()
                    os.fsync(file.fileno())  # a power failure cannot leave an incomplete copy
                rename_path(partial_file, copy)
        mapped: npt.NDArray[np.uint8] = np.load(copy, mmap_mode="c", allow_pickle=False)
    except (OSError, ValueError, EOFError):  # no cache, or a damaged copy
        return _read_idx_file(path)
    return mapped


def _read_idx_file(path: Path) -> npt.NDArray[np.uint8]:
    with gzip.open(path) if path.suffix == ".gz" else open(path, "rb") as file:
        return _parse_idx_stream(cast(IO[bytes], file), path)


def _parse_idx_stream(file: IO[bytes], path: Path) -> npt.NDArray[np.uint8]:
    magic = file.read(4)
    if len(magic) < 4 or magic[:3] != b"\0\0\x08" or magic[3] not in (1, 2, 3, 4):
        raise DataError(f"{path}: not an IDX file of bytes (it begins with {magic.hex() or '-'})")
    shape = np.frombuffer(file.read(4 * magic[3]), ">u4")
    if shape.size < magic[3]:
        raise DataError(f"{path}: incomplete header", _DOWNLOAD_AGAIN_HINT)
    size = int(shape.prod(dtype=np.uint64))
    if size > 1 << 32:
        raise DataError(f"{path}: its header states a size of {size} bytes")
    values = np.empty(size, np.uint8)
    filled = 0
    while block := file.read(min(_READ_CHUNK_BYTES, size - filled)):
        values[filled : filled + len(block)] = np.frombuffer(block, np.uint8)
        filled += len(block)
    if filled < size or file.read(1):
        found = f"{filled} bytes" if filled < size else "more"
        raise DataError(f"{path}: {size} bytes expected, {found} found", _DOWNLOAD_AGAIN_HINT)
    return values.reshape(tuple(int(n) for n in shape))
