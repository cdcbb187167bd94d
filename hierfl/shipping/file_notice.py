"""Names the files that a command is about to copy or to withhold, with their sizes."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from hierfl.quoting import escape_unprintable
from hierfl.shipping.file_routes import CERTAIN_REASONS, FileReason
from hierfl.units import format_bytes

MAX_FILES_OF_KIND = 10
"""More files than this with one suffix in one folder share a line."""


MAX_LINES_OF_REASON = 10
"""How many lines a command that copies prints of the files that stay for one reason."""


def describe_files(files: Sequence[Path], folder: Path) -> list[str]:
    """Return indented lines with the paths from `folder`, and the sizes of those that are files."""
    kinds = {file: file.parent / f"*{file.suffix}" for file in files if os.path.isfile(file)}
    counts = Counter(kinds.values())
    sizes: dict[str, int | None] = {}
    for file in files:
        label = _format_path(file, folder)
        if file not in kinds:  # only a regular file has a size to show
            if os.path.isdir(file):
                label += "/"
            sizes[label] = None
            continue
        if (count := counts[kinds[file]]) > MAX_FILES_OF_KIND:
            label = f"{_format_path(kinds[file], folder)}, {count} files"
        with suppress(OSError):
            sizes[label] = (sizes.get(label) or 0) + file.stat().st_size
    return [
        f"  {label}" if size is None else f"  {label}, {format_bytes(size)}"
        for label, size in sizes.items()
    ]


def describe_reasons(
    reasons: Mapping[Path, FileReason], folder: Path, max_lines: int | None = None
) -> list[str]:
    """Return the lines of `describe_files` with their reasons, at most `max_lines` for each."""
    lines = []
    for reason in FileReason:
        found = describe_files([file for file in reasons if reasons[file] is reason], folder)
        lines += [f"{line}: {reason}" for line in found[:max_lines]]
        if max_lines is not None and len(found) > max_lines:
            lines.append(f"  and {len(found) - max_lines} more; see `hierfl validate --files`")
    return lines


def describe_withheld_files(
    reasons: Mapping[Path, FileReason], folder: Path, subject: str = "These files"
) -> list[str]:
    """Return the lines on files that stay behind; files that the user can send come first."""
    lines = []
    for is_certain, remedy in ((False, ", unless include_files names them"), (True, "")):
        if files := {
            file: why for file, why in reasons.items() if (why in CERTAIN_REASONS) == is_certain
        }:
            lines.append(f"{subject} are left out{remedy}:")
            lines += describe_reasons(files, folder, MAX_LINES_OF_REASON)
    return lines


def _format_path(path: Path, folder: Path) -> str:
    shown = path.relative_to(folder) if path.is_relative_to(folder) else path
    return escape_unprintable(shown.as_posix())
