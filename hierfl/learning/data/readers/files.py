"""Finds the files of a data set, and reports damaged ones."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from itertools import islice
from pathlib import Path
from typing import NoReturn

from hierfl.errors import DataError
from hierfl.file_names import RunFiles
from hierfl.log_names import get_original_path, get_unpacked_path
from hierfl.quoting import escape_unprintable
from hierfl.units import format_count, join_names

log = logging.getLogger(__name__)

_SYSTEM_FILE_NAMES = {
    "__macosx",
    "icon\r",
    "temporary items",
    "network trash folder",
    "thumbs.db",
    "ehthumbs.db",
    "desktop.ini",
    "$recycle.bin",
    "system volume information",
    "@eadir",
    "#recycle",
    "#snapshot",
    "@recycle",
    "@__thumb",
    "@recently-snapshot",
    "lost+found",
}
"""Lower-case names of files and folders that operating systems and network drives create."""

MAX_SEARCHED_FOLDERS = 2000

_NO_DATA_PATTERN = re.compile(
    r"(readme|licen[cs]e|requirements)\b.*|.*\.(md|pdf|html|py|pyc|ipynb|sh|ya?ml|toml|pem|key|crt)",
    re.IGNORECASE,
)
"""Matches the names of documents, code and settings."""

_RESULT_FILE_NAMES = {RunFiles.CONFIG, RunFiles.DESCRIPTION}
"""The files by which the folder of a run or of a model is recognized."""


def is_hidden(name: str) -> bool:
    """Return whether a file or folder is hidden, or was created by the system or an editor.

    >>> [name for name in ("._rows.csv", "~$rows.csv", "Thumbs.db", "rows.csv") if is_hidden(name)]
    ['._rows.csv', '~$rows.csv', 'Thumbs.db']
    """
    plain = name.lower()
    return (
        plain.startswith((".", "~$"))
        or plain.endswith(("~", ":zone.identifier"))
        or (plain in _SYSTEM_FILE_NAMES)
    )


def filter_visible_paths(paths: Iterable[Path], root: Path, pattern: str = "") -> list[Path]:
    """Return the paths without those that are hidden, or in a hidden folder below `root`.

    Args:
        paths: paths below `root`.
        root: the folder of the data, which may itself be in a hidden folder.
        pattern: the glob pattern that found the paths. Hidden names that it spells out, as in
            `.old/*`, are kept.
    """
    hidden_patterns = [step for step in Path(pattern).parts if is_hidden(step)]

    def is_visible(step: str) -> bool:
        return not is_hidden(step) or any(fnmatchcase(step, hidden) for hidden in hidden_patterns)

    return [path for path in paths if all(map(is_visible, path.relative_to(root).parts))]


def walk_files(folder: Path) -> Iterator[str]:
    """Yield the paths of the files in a folder and its subfolders, in a fixed order."""

    def places() -> Iterator[tuple[str, list[str]]]:
        for place, folders, names in os.walk(folder, onerror=_raise_walk_error, followlinks=True):
            folders[:] = [name for name in folders if not is_hidden(name)]
            yield place, sorted(name for name in names if not is_hidden(name))

    for place, names in sorted(places()):
        yield from (os.path.join(place, name) for name in names)


def _raise_walk_error(error: OSError) -> NoReturn:
    raise DataError(f"{error.filename}: {error.strerror}") from error


def find_matching_files(
    root: Path, pattern: str, excluded: Sequence[Path] = (), rotated: bool = False
) -> list[Path]:
    """Return the files in a folder that match a pattern, sorted.

    Args:
        root: the folder.
        pattern: a pattern for `Path.glob`.
        excluded: files that are omitted.
        rotated: whether the rotated and packed versions of matching files are included.

    Raises:
        DataError: if there is no such folder, or no such file in it.
    """
    if not root.is_dir():
        what = "is not a folder" if root.exists() else "there is no such folder"
        raise DataError(f"{root}: {what}", "It is data.root; change it with --set data.root=FOLDER")
    try:
        paths = {*root.glob(_ignore_suffix_case(pattern))}
        if rotated:
            paths = _add_rotated_files(paths, root, _ignore_suffix_case(pattern))
        matches = filter_visible_paths(paths - {*excluded}, root, pattern)
    except (ValueError, NotImplementedError) as error:
        raise DataError(f"{pattern!r} is not a valid pattern: {error}") from None
    if broken := sorted(path for path in matches if not path.exists()):
        raise DataError(f"{broken[0]}: it is a link to a file that does not exist")
    found = [path for path in matches if path.is_file()]
    if not found:
        entries = sorted(map(_format_entry_name, root.iterdir()))
        listed = ", ".join(entries[:8]) + (", ..." if len(entries) > 8 else "")
        hint = f"It has {listed}." if entries else "The folder is empty."
        if any(root.glob(f"*/{_ignore_suffix_case(pattern)}")):
            hint += f" Name one of the subfolders, or use the pattern '*/{pattern}' to read all."
        raise DataError(f"{root}: no file matches {pattern}", hint)
    return sorted(found)


def _format_entry_name(path: Path) -> str:
    """Return the name of a file, or the name of a folder with a slash after it."""
    if path.is_dir():
        return f"{path.name}/"
    return path.name


def drop_absent_folders(pattern: str, root: Path) -> str:
    """Return a pattern without the folders at its start that `root` does not have.

    New files for a model need not lie in a folder such as `train`, as its training files do.
    """
    first, separator, rest = pattern.partition("/")
    if not (first and separator) or first in (".", "..") or "**" in first:
        return pattern
    has_folder = any(path.is_dir() for path in root.glob(first))
    return pattern if has_folder else drop_absent_folders(rest, root)


def _add_rotated_files(paths: set[Path], root: Path, pattern: str) -> set[Path]:
    """Add the files whose name matched before rotation; omit the packed copy of another file."""
    name_pattern = Path(pattern).name
    paths = paths | {
        path
        for path in root.glob(f"{pattern.rstrip('*')}*")
        if fnmatchcase(get_original_path(path).name, name_pattern)
    }
    packed = {path for path in paths if get_unpacked_path(path) != path}
    return paths - {path for path in packed if get_unpacked_path(path) in paths}


def find_unused_files(root: Path, used: Iterable[Path]) -> list[Path]:
    """Return the visible files below a folder that are not used, and can have data; sorted.

    Documents, code, topologies, and the folders of runs and models do not count. In a very large
    folder, only the first `MAX_SEARCHED_FOLDERS` subfolders are searched.
    """
    used_names = {*map(os.path.normpath, used)}
    unused = []
    for place, folders, names in islice(os.walk(root), MAX_SEARCHED_FOLDERS):
        folders[:] = sorted(name for name in folders if not is_hidden(name))
        if Path(place) != root and not _RESULT_FILE_NAMES.isdisjoint(names):
            folders.clear()
            continue
        unused += [
            Path(place, name)
            for name in names
            if os.path.normpath(os.path.join(place, name)) not in used_names
            and not is_hidden(name)
            and not _NO_DATA_PATTERN.fullmatch(name)
        ]
    return sorted(unused)


def describe_unused_files(root: Path, files: Sequence[Path]) -> str:
    """Return a sentence that names files below `root` as not used."""
    names = [path.relative_to(root).as_posix() for path in files]
    verb = "is" if len(files) == 1 else "are"
    return f"{root}: {format_count(len(files), 'file')} {verb} not used: {join_names(names, 5)}"


def warn_about_unused_files(root: Path, used: Iterable[Path]) -> None:
    """Log a warning that names the files of `find_unused_files`, if there are any."""
    if unused := find_unused_files(root, used):
        log.warning("%s", escape_unprintable(describe_unused_files(root, unused)))


def _ignore_suffix_case(pattern: str) -> str:
    """Return a pattern whose suffix matches in any case, because some systems write FEB.CSV.

    >>> _ignore_suffix_case("*/*.csv")
    '*/*.[cC][sS][vV]'
    """
    stem, dot, suffix = pattern.rpartition(".")
    if not suffix.isalnum() or "*" not in stem.rpartition("/")[2]:
        return pattern
    return stem + dot + "".join(f"[{c.lower()}{c.upper()}]" if c.isalpha() else c for c in suffix)


class TooManyDamagedFilesError(DataError):
    """Too many data files are unreadable. The message has only counts; the hint names a file."""


DamageCheck = Callable[[Path], str]
"""A function that returns why a file cannot be read, or "" if the file is usable."""


def empty_file_error(path: Path) -> str:
    """Return "the file is empty" for a file of 0 bytes, as after a power cut; otherwise ""."""
    return "" if path.stat().st_size else "the file is empty"


def report_unreadable_files(
    unreadable: Mapping[str, str], total: int, max_share: float, noun: str = "file"
) -> str:
    """Log a warning about unreadable files, and return a summary with their count; "" if none.

    Args:
        unreadable: the reason for each unreadable file, by path.
        total: the number of all files.
        max_share: the share of files that may be unreadable, from 0 to 1; one file is always
            tolerated.
        noun: what the summary calls a file, such as "image".

    Raises:
        TooManyDamagedFilesError: if more files are unreadable.
    """
    if not unreadable:
        return ""
    summary = f"{len(unreadable):,} of {format_count(total, noun)} cannot be read"
    if len(unreadable) > max(1, max_share * total):
        raise TooManyDamagedFilesError(
            f"{summary}, {len(unreadable) / total:.0%}",
            f"{describe_first_unreadable(unreadable)}\n"
            "Repair or remove them, or go on without them: data.max_damaged_share: 1",
        )
    log.warning("%s. %s", summary, describe_first_unreadable(unreadable))
    return summary


def describe_first_unreadable(unreadable: Mapping[str, str]) -> str:
    """Return a sentence about the first file that cannot be read."""
    file, reason = next(iter(unreadable.items()), ("", ""))
    return f"The first one is {file}: {reason}."


def train_test_files(
    root: Path,
    files: str,
    test: str | None,
    find_damage: DamageCheck = empty_file_error,
    rotated: bool = False,
) -> list[list[Path]]:
    """Return the files for training, and any files for evaluation, without damaged files.

    If all files of a split are damaged, they are kept, so that reading them reports the cause.

    Args:
        root: the folder.
        files: the pattern of all files.
        test: the pattern of the files for evaluation; None: there are none.
        find_damage: decides which files are damaged.
        rotated: see `find_matching_files`.

    Raises:
        DataError: if no file matches a pattern.
    """
    held_out = [] if test is None else find_matching_files(root, test, rotated=rotated)
    splits = find_matching_files(root, files, held_out, rotated), held_out
    return [[file for file in split if not find_damage(file)] or split for split in splits if split]
