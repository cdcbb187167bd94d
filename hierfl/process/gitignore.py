"""Keeps the secrets that hierfl writes out of the user's Git repository."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from hierfl.process.replace_file import replace_file


def write_gitignore(folder: Path, patterns: Iterable[str]) -> None:
    """Give a folder a .gitignore with these patterns, unless it has one or is read-only."""
    file = folder / ".gitignore"
    lines = ["# Written by hierfl: these files are private.", *patterns, ""]
    with suppress(OSError):
        if not file.exists():
            replace_file(file, "\n".join(lines).encode(), mode=0o644)
