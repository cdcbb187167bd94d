"""A file or folder that a walk has reached, with the place to which its links lead."""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path

from hierfl.code_copy import is_user_file, is_user_folder, list_user_folder


class FolderEntry:
    """A file, a folder or a broken link. During a sweep, it may exist only in the copy of the code.

    Attributes:
        path: the path as the walk has taken it.
        parent: the entry of the enclosing folder; None at the walk's start.
        real: the absolute path without links.
        is_link: whether the path is a link or a junction below the walk's start.
        is_file: whether the path is a file, or leads to a file.
        is_folder: whether the path is a folder, or leads to a folder. A link back to a folder above
            the link is neither a file nor a folder.
    """

    def __init__(self, path: Path, parent: FolderEntry | None = None) -> None:
        self.path = path
        self.parent = parent
        self.is_file = is_user_file(path)
        place = parent.real / path.name if parent else None
        # A junction of Windows is a folder that leads elsewhere, but no link to `islink`.
        is_plain_file = self.is_file and not os.path.islink(path)
        self.real: Path = place if place and is_plain_file else Path(os.path.realpath(path))
        self.is_link: bool = place is not None and self.real != place
        is_loop = self.is_link and any(
            folder.real.is_relative_to(self.real) for folder in self.iter_parents()
        )
        self.is_folder = not (self.is_file or is_loop) and is_user_folder(path)

    @cached_property
    def names(self) -> frozenset[str]:
        """The names in a folder; raises OSError if it cannot be read."""
        return frozenset(list_user_folder(self.path))

    def iter_children(self) -> Iterator[FolderEntry]:
        """Yield a folder's entries by name; raise OSError if it cannot be read."""
        return (FolderEntry(self.path / name, self) for name in sorted(self.names))

    def iter_parents(self) -> Iterator[FolderEntry]:
        """Yield the folders above this entry, up to the walk's start."""
        folder = self.parent
        while folder is not None:
            yield folder
            folder = folder.parent
