"""Finds out which files some code opens, by running the code."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

_watchers: dict[int, set[Path]] = {}


@contextmanager
def watch_opened_files() -> Iterator[set[Path]]:
    """Yield a set that gets the real path of each file that Python tries to open in the block.

    Files that a compiled library opens by itself are not seen.

    >>> with watch_opened_files() as opened:
    ...     _ = Path(__file__).read_bytes()
    >>> Path(__file__).resolve() in opened
    True
    """
    _install_audit_hook()
    opened: set[Path] = set()
    _watchers[id(opened)] = opened
    try:
        yield opened
    finally:
        del _watchers[id(opened)]


def is_imported_file(file: Path) -> bool:
    """Return whether a file is a module, or belongs to an installed package."""
    is_installed = "site-packages" in file.parts
    return is_installed or file.suffix == ".py" or "__pycache__" in file.parts


@cache
def _install_audit_hook() -> None:
    sys.addaudithook(_note_opened_file)  # Python cannot remove a hook, so there is only one


def _note_opened_file(event: str, arguments: tuple[Any, ...]) -> None:
    if _watchers and event == "open" and isinstance(arguments[0], str | bytes | os.PathLike):
        path = Path(os.path.realpath(os.fsdecode(arguments[0])))
        for opened in [*_watchers.values()]:
            opened.add(path)
