"""Copies the user's data with fewer rows, to see which samples of a loader depend on them."""

from __future__ import annotations

import shutil
from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

import numpy as np
import torch
from torch.utils import _pytree as pytree

MAX_COPIED_FILES = 16
"""Of the unopened files with one suffix in a folder, the later ones are linked, not copied."""

MAX_COPIED_BYTES = 64 << 20
"""A larger unopened file is linked, not copied."""


def link_file(file: Path, link: Path) -> None:
    """Make a file appear at another path."""
    try:
        link.symlink_to(file.resolve())
    except OSError:  # Windows allows links only to some users
        shutil.copyfile(file, link)


def copy_half(
    folder: Path, copy: Path, opened: Collection[Path], shortened: Path | None, keeps_first: bool
) -> None:
    """Copy a folder with every second row of some files, and with every second of its other files.

    Args:
        folder: the folder.
        copy: the new folder.
        opened: the real paths of the files that a loader has opened. Those with lines, arrays or
            tensors are shortened.
        shortened: the only file that is to change; None: all files are.
        keeps_first: whether the half of the other files has the first one with each suffix.
    """
    for parent, folders, names in folder.walk(follow_symlinks=True):
        if (parent / "pyvenv.cfg").exists() or any(map(parent.samefile, parent.parents)):
            folders.clear()  # an environment, or a circular link
            continue
        folders[:] = [
            name for name in folders if name[0] != "." and not (parent / name).samefile(copy.parent)
        ]
        target = copy / parent.relative_to(folder)
        target.mkdir(exist_ok=True)
        counts: Counter[str] = Counter()
        for file in filter(Path.is_file, (parent / name for name in sorted(names))):
            is_opened = file.resolve() in opened
            if (
                is_opened
                and (shortened is None or file.resolve() == shortened)
                and _write_half(file, target / file.name)
            ):
                continue
            counts[file.suffix] += 1
            if shortened is None and counts[file.suffix] % 2 != keeps_first:
                continue
            is_bulk = (
                counts[file.suffix] > MAX_COPIED_FILES or file.stat().st_size > MAX_COPIED_BYTES
            )
            if is_bulk and not is_opened:
                link_file(file, target / file.name)
            else:  # a loader may write its cache, which must not reach the user's file
                shutil.copyfile(file, target / file.name)


def _write_half(file: Path, copy: Path) -> bool:
    """Write every second row of a file; return False if its format has no known rows."""
    with suppress(Exception):
        if file.suffix == ".npy":
            np.save(copy, np.load(file, mmap_mode="r")[:-1:2])
        elif file.suffix == ".npz":
            with np.load(file) as arrays:
                np.savez(copy, **{name: np.atleast_1d(arrays[name])[:-1:2] for name in arrays})
        elif file.suffix in (".pt", ".pth"):
            tree = torch.load(file, "cpu", weights_only=True)
            half = pytree.tree_map_only(torch.Tensor, lambda rows: rows[:-1:2].clone(), tree)
            if not any(map(torch.is_tensor, pytree.tree_leaves(tree))):
                return False
            torch.save(half, copy)
        else:
            _write_half_of_lines(file, copy)
        return True
    copy.unlink(missing_ok=True)
    return False


def _write_half_of_lines(file: Path, copy: Path) -> None:
    """Write the first line, such as a header, the third one, and so on, but never the last one.

    Raises:
        ValueError: if the file is not a text with several lines.
    """
    with file.open("rb") as source, copy.open("wb") as target:
        if b"\0" not in source.peek():  # a binary file may be larger than the memory
            lines = (line for line in source if line.strip())
            target.writelines(first for first, _ in zip(lines, lines, strict=False))
        if not target.tell():
            raise ValueError(f"{file} has no rows")
