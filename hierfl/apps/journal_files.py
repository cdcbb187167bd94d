"""The files of a `ReplyJournal`, which hold each distinct array once.

An entry is a note and a sequence of parts, such as the data of an array. Its file has a line with
the format's number and the release, the parts that no earlier file has, a table with the
`_PartLocation` of the note and of all parts, the table's length and its SHA-256. Numbers have 8
bytes, little endian.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import struct
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import count, groupby, takewhile
from pathlib import Path
from typing import Any, NamedTuple

from hierfl.errors import IncompatibleReleaseError
from hierfl.migrate.journal import UNNUMBERED_FORMAT, read_unnumbered_file
from hierfl.process.replace_file import replace_file, sync_files
from hierfl.version import __version__

JOURNAL_FORMAT = 3

DIGEST_BYTES = 32

MAX_REMEMBERED_PARTS = 65_536
"""Limits the memory: a part is stored again if so many others have come since its last use."""

_FIRST_LINE = f"hierfl replies {JOURNAL_FORMAT} {__version__}\n".encode()
_FIRST_LINE_PATTERN = re.compile(rb"hierfl replies ([0-9]+) ?([!-~]*)")
_MAX_FIRST_LINE_BYTES = 100
_LOCATION = struct.Struct(f"<{DIGEST_BYTES}sQQQ")
_TRAILER = struct.Struct(f"<Q{DIGEST_BYTES}s")


class _PartLocation(NamedTuple):
    """A part's SHA-256, the number of the file that has it, and its place there in bytes."""

    digest: bytes
    number: int
    offset: int
    size: int


class EntryHeader(NamedTuple):
    """The format of an entry's file, and the release that has written it; "" if that is unknown."""

    format: int
    release: str


class StoredEntry(NamedTuple):
    """An entry's format and note, its joined parts, and the locations of the note and the parts."""

    format: int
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
        size = len(_FIRST_LINE)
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
        replace_file(
            self.get_path(number), _FIRST_LINE, *new_parts, table, trailer, durable=durable
        )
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

    def read_header(self, number: int) -> EntryHeader:
        """Return what the first line of an entry's file says.

        Raises:
            IncompatibleReleaseError: if the file has a later format.
        """
        path = self.get_path(number)
        line = b""
        with suppress(OSError), path.open("rb") as file:  # `read_entry` finds the damage
            line = file.readline(_MAX_FIRST_LINE_BYTES)
        match = _FIRST_LINE_PATTERN.match(line)
        if match is None:
            return EntryHeader(UNNUMBERED_FORMAT, "")
        header = EntryHeader(int(match[1]), match[2].decode())
        if header.format > JOURNAL_FORMAT:
            raise IncompatibleReleaseError(
                str(path),
                f"was written by a later release, and has format {header.format}; hierfl "
                f"{__version__} reads the formats up to {JOURNAL_FORMAT}",
                "Upgrade hierfl to resume the run.",
            )
        return header

    def read_entry(self, number: int) -> StoredEntry | None:
        """Return an entry; None if it cannot be read, or is damaged.

        Raises:
            IncompatibleReleaseError: if its file has a later format.
        """
        path = self.get_path(number)
        stored_format = self.read_header(number).format
        try:
            if stored_format == UNNUMBERED_FORMAT:
                return StoredEntry(stored_format, b"", read_unnumbered_file(path))
            locations = _read_table(path)
            note, *parts = self._read_parts(locations)
        except (OSError, ValueError):
            return None
        return StoredEntry(stored_format, note, memoryview(b"".join(parts)), locations)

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


def _check_digest(data: bytes, digest: bytes) -> None:
    if hashlib.sha256(data).digest() != digest:
        raise ValueError("wrong checksum")


def count_saved_rounds(folder: Path) -> int | None:
    """Return the last round whose training a journal's folder has, or 0 if it has none.

    The result is None if the last entry does not name its round.
    """
    files = JournalFiles(folder)
    notes = [*map(files.read_note, files.list_numbers())]
    if notes and "round" not in notes[-1]:
        return None
    return int(max((note.get("round", 0) for note in notes), default=0))
