"""Names the files that a command is about to copy, with their sizes."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path

from pathspec import GitIgnoreSpec

from hierfl.quoting import escape_unprintable
from hierfl.units import format_bytes

MAX_FILES_OF_KIND = 10
"""More files than this with one suffix in one folder share a line."""


def describe_files(files: Sequence[Path], folder: Path) -> list[str]:
    """Return indented lines with the files' sizes and their paths below `folder`."""
    kinds = {file: file.with_name(f"*{file.suffix}") for file in files}
    counts = Counter(kinds.values())
    sizes = defaultdict[str, int](int)
    for file, kind in kinds.items():
        label = file.relative_to(folder).as_posix()
        if counts[kind] > MAX_FILES_OF_KIND:
            label = f"{kind.relative_to(folder).as_posix()}, {counts[kind]} files"
        with suppress(OSError):
            sizes[label] += file.stat().st_size
    return [f"  {escape_unprintable(label)}, {format_bytes(size)}" for label, size in sizes.items()]


def find_git_ignored(files: Iterable[Path]) -> set[Path]:
    """Return the files that a .gitignore above them names, up to the top of their repository."""
    read_rules = cache(_read_ignore_rules)
    ignored = set()
    for file in files:
        for folder in file.parents:  # the nearest rule decides
            verdict = read_rules(folder).check_file(file.relative_to(folder)).include
            if verdict:
                ignored.add(file)
            if verdict is not None or (folder / ".git").exists():
                break
    return ignored


def _read_ignore_rules(folder: Path) -> GitIgnoreSpec:
    rules = GitIgnoreSpec.from_lines([])
    with suppress(OSError):
        for line in (folder / ".gitignore").read_text("utf-8-sig", "replace").splitlines():
            with suppress(ValueError, re.error):  # Git skips such a line, too
                rules += GitIgnoreSpec.from_lines([line])
    return rules
