"""The files of a `ReplyJournal`, which hold each distinct array once.

An entry is a note and a sequence of parts, such as the data of an array. Its file has a line with
the format's number, the parts that no earlier file has, a table with the `_PartLocation` of the
note and of all parts, the table's length and its SHA-256. Numbers have 8 bytes, little endian.

Up to 0.9.0, a file had no note, and was the SHA-256 of all parts followed by the parts.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import struct
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from itertools import count, groupby, takewhile
from pathlib import Path
from typing import Any, NamedTuple

from hierfl.errors import IncompatibleReleaseError
from hierfl.process.replace_file import replace_file, sync_files

DIGEST_BYTES = 32

MAX_REMEMBERED_PARTS = 65_536
"""Limits the memory: a part is stored again if so many others have come since its last use."""

_MAGIC = b"hierfl replies 2\n"
_MAGIC_PATTERN = re.compile(rb"hierfl replies [0-9]+")
_LOCATION = struct.Struct(f"<{DIGEST_BYTES}sQQQ")
_TRAILER = struct.Struct(f"<Q{DIGEST_BYTES}s")


class _PartLocation(NamedTuple):
    """A part's SHA-256, the number of the file that has it, and its place there in bytes."""

    digest: bytes
    number: int
    offset: int
    size: int


class StoredEntry(NamedTuple):
    """An entry's note, its joined parts, and the locations of the note and the parts."""

    note: bytes
    data: memoryview
    locations: Sequence[_PartLocation] = ()


class JournalFiles:
    """Reads and writes the files `000001.replies` and so on in a folder. Not thread-safe.

    Attributes:
        written_bytes: the size of the entries that this object has written.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._locations = OrderedDict[bytes, _PartLocation]()  # by digest, the last used last
        self._is_synced = False
        self.written_bytes = 0

    def get_path(self, number: int) -> Path:
        """Return the file of an entry."""
        return self._folder / f"{number:06}.replies"

    def list_numbers(self, first: int = 1) -> list[int]:
        """Return the numbers of the entries from `first` on, up to the first missing file."""
        return [*takewhile(lambda number: self.get_path(number).exists(), count(first))]

    def write_entry(
        self,
        number: int,
        note: bytes,
        parts: Sequence[bytes],
        durable: bool,
        may_take: Callable[[int], bool] = lambda size: True,
    ) -> bool:
        """Write an entry; with `durable`, this entry and all earlier entries survive a power cut.

        Returns:
            False if nothing was written, because `may_take` has refused the entry's bytes.

        Raises:
            OSError: if writing fails.
        """
        parts = [note, *parts]
        objects = {id(part): part for part in parts}  # replies often share theirs
        digests = {key: hashlib.sha256(part).digest() for key, part in objects.items()}
        locations: dict[bytes, _PartLocation] = {}
        new_parts = []
        size = len(_MAGIC)
        for key, digest in digests.items():
            if digest in self._locations:
                locations[digest] = self._locations[digest]
            elif digest not in locations:
                locations[digest] = _PartLocation(digest, number, size, len(objects[key]))
                new_parts.append(objects[key])
                size += len(objects[key])
        table = b"".join(_LOCATION.pack(*locations[digests[id(part)]]) for part in parts)
        trailer = _TRAILER.pack(len(table), hashlib.sha256(table).digest())
        if not may_take(size):
            return False
        if durable and not self._is_synced:
            sync_files(self._folder, "*.replies")
        replace_file(self.get_path(number), _MAGIC, *new_parts, table, trailer, durable=durable)
        self._is_synced = durable
        self.written_bytes += size
        self.remember_parts(locations.values())
        return True

    def remember_parts(self, locations: Iterable[_PartLocation]) -> None:
        """Let later entries refer to the parts of an entry that stays in the journal."""
        for location in locations:
            self._locations[location.digest] = location
            self._locations.move_to_end(location.digest)
        while len(self._locations) > MAX_REMEMBERED_PARTS:
            self._locations.popitem(last=False)

    def read_entry(self, number: int) -> StoredEntry | None:
        """Return an entry; None if it cannot be read, or is damaged.

        Raises:
            IncompatibleReleaseError: if a later release has written it in another format.
        """
        path = self.get_path(number)
        try:
            with path.open("rb") as file:
                magic = file.read(len(_MAGIC))
            if magic == _MAGIC:
                locations = _read_table(path)
                note, *parts = self._read_parts(locations)
                return StoredEntry(note, memoryview(b"".join(parts)), locations)
            if not _MAGIC_PATTERN.match(magic):
                data = memoryview(path.read_bytes())
                _check_digest(data[DIGEST_BYTES:], bytes(data[:DIGEST_BYTES]))
                return StoredEntry(b"", data[DIGEST_BYTES:])
        except (OSError, ValueError):
            return None
        raise IncompatibleReleaseError(
            str(path), "was written by a later release", "Upgrade hierfl to resume the run."
        )

    def read_note(self, number: int) -> dict[str, Any]:
        """Return an entry's note, which is JSON; {} if it has none, or cannot be read."""
        try:
            (note,) = self._read_parts(_read_table(self.get_path(number))[:1])
            return dict(json.loads(note))
        except (OSError, ValueError, struct.error):
            return {}

    def _read_parts(self, locations: Sequence[_PartLocation]) -> list[bytes]:
        parts = {}
        in_order = sorted({*locations}, key=lambda location: (location.number, location.offset))
        for number, group in groupby(in_order, lambda location: location.number):
            with self.get_path(number).open("rb") as file:
                for location in group:
                    file.seek(location.offset)
                    parts[location] = file.read(location.size)
                    _check_digest(parts[location], location.digest)
        return [parts[location] for location in locations]


def _read_table(path: Path) -> list[_PartLocation]:
    with path.open("rb") as file:
        end = file.seek(-_TRAILER.size, os.SEEK_END)
        length, digest = _TRAILER.unpack(file.read())
        if length > end:
            raise ValueError("the table is longer than the file")
        file.seek(end - length)
        table = file.read(length)
    _check_digest(table, digest)
    return [_PartLocation(*row) for row in _LOCATION.iter_unpack(table)]


def _check_digest(data: bytes | memoryview, digest: bytes) -> None:
    if hashlib.sha256(data).digest() != digest:
        raise ValueError("wrong checksum")


def count_saved_rounds(folder: Path) -> int | None:
    """Return the last round whose training a journal's folder has, or 0 if it has none.

    The result is None if the last entry does not name its round, as up to release 0.10.0.
    """
    files = JournalFiles(folder)
    notes = [*map(files.read_note, files.list_numbers())]
    if notes and "round" not in notes[-1]:
        return None
    return int(max((note.get("round", 0) for note in notes), default=0))
