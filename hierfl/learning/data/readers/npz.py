"""Reads NumPy's .npz files. Arrays that are not compressed are mapped into memory."""

from __future__ import annotations

import math
import zipfile
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, override

import numpy as np
from numpy.lib import format as npy

from hierfl.config.data_section import Npz
from hierfl.errors import DataError
from hierfl.learning.data.readers.array_samples import ArrayFileSamples, FileArray
from hierfl.learning.data.readers.base import (
    FoundFiles,
    ModelInputFiles,
    Reader,
    ReaderProposal,
    ReadRequest,
)
from hierfl.learning.data.readers.files import train_test_files
from hierfl.learning.data.types import Data
from hierfl.limits import report_memory_error
from hierfl.process.resources import read_available_memory
from hierfl.tables.columns import encode_class_labels, exceeds_float32_precision

_SAMPLED_ROWS = 1000
"""About how many rows show whether inputs need float64, or are searched for fractions at once."""

_MAX_UNCHECKED_BYTES = 1 << 24
"""The size in bytes up to which an array is unpacked without checking the available memory."""

_ZIP_LOCAL_HEADER_BYTES = 30
"""The size of a ZIP member's local header, without the file name and the extra field."""


class NpzReader(Reader):
    """Reads NumPy's .npz files: an array of inputs, and optionally one of targets."""

    Settings = Npz
    settings: Npz
    suffixes = (".npz",)
    prediction_unit = "path"
    description = ".npz files"
    tasks = ("classification", "regression", "reconstruction", "segmentation")
    is_detected_in_project_folder = True

    @override
    def read(self, request: ReadRequest) -> Data:
        return read_npz(self.settings, request.root)

    @override
    def find_damage(self, file: Path) -> str:
        return archive_error(file)

    @override
    def adapt_settings(self, inputs: ModelInputFiles) -> tuple[dict[str, Any], bool]:
        changes, has_targets = super().adapt_settings(inputs)
        train_files, *_ = train_test_files(
            inputs.root, changes.get("files", self.settings.files), None
        )
        if self.settings.target:
            has_targets &= self.settings.target in list_array_names(train_files[0])
        if not has_targets:
            changes["target"] = None
        return changes, has_targets

    @classmethod
    @override
    def propose_settings(cls, found: FoundFiles) -> ReaderProposal:
        """Propose the first file's arrays `x` and `y`, or else its largest array and the next one.

        Targets with fractions are no classes, so they get a regression.
        """
        names = list_array_names(found.files[0])
        proposed = iter(("x", "y") if {"x", "y"} <= {*names} else names)
        inputs, target = next(proposed, "x"), next(proposed, None)
        patterns = found.make_patterns(recursive=found.has_subfolders)
        is_regression = (
            not found.task and target and any(_has_fractions(file, target) for file in found.files)
        )
        return ReaderProposal(
            patterns | {"inputs": inputs, "target": target},
            task="regression" if is_regression else None,
        )


def read_npz(settings: Npz, root: Path) -> Data:
    """Return the rows of the configured arrays; targets can be names of classes.

    Raises:
        DataError: if a file or an array is missing or invalid.
    """
    names = (settings.inputs, settings.target) if settings.target else (settings.inputs,)
    split_files = train_test_files(root, settings.files, settings.test, archive_error)
    parts = [[_read_arrays(file, names) for file in files] for files in split_files]
    labels = None
    if settings.target and any(arrays[1].dtype.kind == "U" for split in parts for arrays in split):
        numbers, labels = encode_class_labels([arrays[1] for split in parts for arrays in split])
        rest = iter(numbers)
        parts = [[(inputs, next(rest)) for inputs, _ in split] for split in parts]
    needs_float64 = any(_needs_float64(inputs) for split in parts for inputs, *_ in split)
    splits = (
        ArrayFileSamples(split, files, keeps_float64=needs_float64)
        for split, files in zip(parts, split_files, strict=True)
    )
    return Data(*splits, labels=labels, raw=True)


def archive_error(file: Path) -> str:
    """Return why a file cannot be opened as an .npz archive, or "" if it can."""
    try:
        with _open_archive(file):
            return ""
    except DataError as error:
        return error.message.removeprefix(f"{file}: ")


def _has_fractions(file: Path, name: str) -> bool:
    """Return whether an array has a number that is not whole."""
    try:
        (array,) = _read_arrays(file, (name,))
    except DataError:  # such as names of classes; the run reports a real fault
        return False
    starts = range(0, len(array), _SAMPLED_ROWS) if array.dtype.kind == "f" else ()
    blocks = (array[start : start + _SAMPLED_ROWS].astype(np.float64) for start in starts)
    return any((np.floor(block) < block).any() for block in blocks)


def _needs_float64(inputs: FileArray) -> bool:
    """Return whether float32 is too coarse for vectors or series, judged by a sample of rows."""
    if inputs.dtype != np.float64 or inputs.ndim not in (2, 3) or not inputs.size:
        return False
    sampled_rows = inputs[:: max(1, len(inputs) // _SAMPLED_ROWS)]
    axes = tuple(range(inputs.ndim - 1))  # the last axis has the features
    return exceeds_float32_precision(sampled_rows.min(axes), sampled_rows.max(axes))


def list_array_names(file: Path) -> Sequence[str]:
    """Return the names of the arrays in a file, the largest first.

    Raises:
        DataError: if the file is not an .npz archive.
    """
    with _open_archive(file) as archive:
        members = _index_members(archive)
    return sorted(members, key=lambda name: -members[name].file_size)


@contextmanager
def _open_archive(file: Path) -> Iterator[zipfile.ZipFile]:
    try:
        with zipfile.ZipFile(file) as archive:
            yield archive
    except PermissionError:
        raise
    except (OSError, ValueError, EOFError, zipfile.BadZipFile, zlib.error) as error:
        raise DataError(
            f"{file}: {error}", "It is damaged, or was not written by numpy.savez."
        ) from error


def _index_members(archive: zipfile.ZipFile) -> dict[str, zipfile.ZipInfo]:
    return {member.filename.removesuffix(".npy"): member for member in archive.infolist()}


def _read_arrays(file: Path, names: tuple[str, ...]) -> tuple[FileArray, ...]:
    with _open_archive(file) as archive, report_memory_error(file):
        arrays = tuple(
            _read_array(archive, file, name, "fiubU" if place else "fiub")
            for place, name in enumerate(names)
        )
    shapes = {name: array.shape for name, array in zip(names, arrays, strict=True)}
    if len({shape[:1] for shape in shapes.values()}) != 1 or () in shapes.values():
        raise DataError(f"{file}: its arrays must have equally many rows; their shapes: {shapes}")
    return arrays


def _read_array(archive: zipfile.ZipFile, file: Path, name: str, kinds: str) -> FileArray:
    """Return an archive's array, memory-mapped if possible; `kinds` lists allowed dtype kinds."""
    members = _index_members(archive)
    if name not in members:
        raise DataError(
            f"{file}: there is no array {name!r}",
            f"It has {', '.join(members)}: set inputs and target in data.dataset.npz.",
        )
    member = members[name]
    with archive.open(member) as stream:
        version = npy.read_magic(stream)
        read = npy.read_array_header_1_0 if version == (1, 0) else npy.read_array_header_2_0
        shape, fortran, dtype = read(stream)
        if dtype.kind not in kinds or (dtype.kind != "U" and dtype.itemsize > 8):
            raise DataError(
                f"{file}: the array {name!r} has the dtype {dtype}, not numbers of up to 64 bits",
                f"For names of classes, save {name}.astype(str)." if "U" in kinds else None,
            )
        data_offset = stream.tell()
    if member.compress_type == zipfile.ZIP_STORED and shape and not fortran and 0 not in shape:
        with file.open("rb") as raw:
            raw.seek(member.header_offset)
            header = raw.read(_ZIP_LOCAL_HEADER_BYTES)
        # The lengths of the file name and the extra field, which precede the member's data.
        skip = int.from_bytes(header[26:28], "little") + int.from_bytes(header[28:30], "little")
        offset = member.header_offset + _ZIP_LOCAL_HEADER_BYTES + skip + data_offset
        return np.memmap(file, dtype, "r", offset, shape)
    _check_size(file, name, math.prod(shape) * dtype.itemsize)
    with archive.open(member) as stream:
        array: FileArray = npy.read_array(stream, allow_pickle=False)
    return array


def _check_size(file: Path, name: str, size: int) -> None:
    """Refuse an array that cannot fit: Linux would grant the bytes, and kill the process later."""
    if size > _MAX_UNCHECKED_BYTES and size > (available := sum(read_available_memory())):
        raise DataError(
            f"{file}: the array {name!r} has {size / 1e9:,.1f} GB when it is unpacked, and the "
            f"limit is the available memory, {available / 1e9:,.1f} GB",
            "Save it with numpy.savez, without compression: such a file is read as it is needed.",
        )
