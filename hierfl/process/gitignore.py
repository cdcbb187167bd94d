"""Keeps the secrets that hierfl writes out of the user's Git repository."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path


def write_gitignore(folder: Path, patterns: Iterable[str]) -> None:
    """Give a folder a .gitignore with these patterns, unless it has one or is read-only."""
    with suppress(OSError), (folder / ".gitignore").open("x", encoding="utf-8") as file:
        print("# Written by hierfl: these files are private.", *patterns, sep="\n", file=file)
