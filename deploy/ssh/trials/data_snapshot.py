"""Records data as a command first finds them, so that all hosts and trials get the same.

Data may be too large for a second copy on this machine, so only their sizes and hashes are kept.
"""

from __future__ import annotations

import hashlib
import tarfile
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from hierfl.deploy.ssh.desired_state import FOLDER_HASH
from hierfl.errors import DataError


@dataclass(frozen=True)
class DataEntry:
    """A file or a folder at one moment.

    Attributes:
        path: the path on this machine.
        size: the file's size in bytes; 0 for a folder.
        digest: the SHA-256 of the file's content, or `FOLDER_HASH`.
        modified_at: the time of the last modification, in seconds since 1970.
    """

    path: Path
    size: int
    digest: str
    modified_at: int

    @property
    def is_folder(self) -> bool:
        """Whether the entry is a folder."""
        return self.digest == FOLDER_HASH

    def add_to_archive(self, archive: tarfile.TarFile, name: str) -> None:
        """Add the recorded content, for root; rows that a log has gained since are left out.

        Raises:
            DataError: if the file does not have that content any more.
            OSError: if it cannot be read.
        """
        member = tarfile.TarInfo(name)
        member.type = tarfile.DIRTYPE if self.is_folder else tarfile.REGTYPE
        member.mode = 0o755 if self.is_folder else 0o644
        member.size = self.size
        member.mtime = self.modified_at
        if self.is_folder:
            archive.addfile(member)
            return
        with self.path.open("rb") as file:
            reader = _HashingReader(file)
            if self.path.stat().st_size >= self.size:
                archive.addfile(member, reader)
        if reader.hash.hexdigest() != self.digest:
            raise DataError(
                f"{self.path} has changed during this command, so its copies would differ",
                "Restore the file, or repeat the command with another --out.",
            )


def record_data_entry(path: Path) -> DataEntry:
    """Return a file or a folder as it is now; raise OSError if it cannot be read."""
    modified_at = int(path.stat().st_mtime)
    if path.is_dir():
        return DataEntry(path, 0, FOLDER_HASH, modified_at)
    with path.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
        return DataEntry(path, file.tell(), digest, modified_at)


class _HashingReader:
    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.hash = hashlib.sha256()

    def read(self, size: int = -1) -> bytes:
        piece = self._file.read(size)
        self.hash.update(piece)
        return piece
