"""Checks the names of files that a host has sent, before this machine writes them."""

from __future__ import annotations

from pathlib import Path


def is_inside_folder(name: str) -> bool:
    """Return whether a relative path stays inside its folder, also on Windows."""
    parts = name.replace("\\", "/").split("/")
    return not {"", ".", ".."} & {*parts} and not any(Path(part).drive for part in parts)
