"""Takes the class of a file's samples from its folder or its name, as the key `class_from` says."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from hierfl.config.data_section import CLASS_SOURCE_PATTERN
from hierfl.datastats.facts import Facts
from hierfl.datastats.name_matching import normalize_class_name, normalize_nfc
from hierfl.errors import DataError
from hierfl.learning.data.readers.base import ReadRequest
from hierfl.learning.data.readers.images import SPLIT_FOLDER_NAMES

_SEPARATORS = "_-. "

_MAX_NAME_PARTS = 9


def parse_file_class(file: Path, class_from: str) -> str:
    """Return a file's class; "" if its name has no such part.

    Args:
        file: the file.
        class_from: `folder`: the name of its folder. `name`: its name up to the first dot, without
            a number at the end. `name:N`: the Nth part of its name between `_`, `-`, `.` and
            spaces, also without a number at the end.

    >>> file = Path("walk/anna_sit_03.csv")
    >>> [parse_file_class(file, rule) for rule in ("folder", "name", "name:2", "name:3", "name:4")]
    ['walk', 'anna_sit', 'sit', '03', '']
    """
    if class_from == "folder":
        # Links are not resolved: their targets can be in folders with any names.
        return normalize_nfc(Path(os.path.abspath(file)).parent.name)
    if class_from == "name":
        name = file.name.partition(".")[0]
    else:
        parts = re.split(f"[{re.escape(_SEPARATORS)}]+", file.stem)
        position = int(class_from.removeprefix("name:"))
        name = parts[position - 1] if position <= len(parts) else ""
    return normalize_nfc(name.rstrip(f"0123456789(){_SEPARATORS}") or name)


def number_file_classes(
    files: Sequence[Path], class_from: str, request: ReadRequest, key: str
) -> tuple[dict[Path, int], list[str]]:
    """Return the class index of each file, and the sorted names of the classes.

    Args:
        files: the files.
        class_from: see `parse_file_class`.
        request: the folder that has the files, and its device.
        key: the reader's key in the topology, for errors.

    Raises:
        DataError: if a file's name has no class, or if the file is in no class's folder.
    """
    loose_files = [file for file in files if file.parent == request.root]
    # `hierfl evaluate` may be given the folder of one class; a device's folder is no class.
    if class_from == "folder" and loose_files and (request.device or len(loose_files) < len(files)):
        raise DataError(
            f"{loose_files[0]}: it is not in the folder of a class",
            f"Move it into one, or leave it out with {key}.files. Without classes, use task: "
            "reconstruction.",
        )
    names = {file: parse_file_class(file, class_from) for file in files}
    for file, name in names.items():
        if not name:
            raise DataError(
                f"{file}: {key}.class_from is {class_from}, but its name has no such part",
                f"Rename the file, or leave it out with {key}.files.",
            )
    labels = sorted({*names.values()})
    indices = {name: index for index, name in enumerate(labels)}
    return {file: indices[name] for file, name in names.items()}, labels


def have_known_class(files: Sequence[Path], class_from: str | None, facts: Facts) -> bool:
    """Return whether any file has a class of a trained model; if not, the files are unlabelled."""
    known = {normalize_class_name(str(label)) for label in facts.labels}
    return class_from is not None and any(
        normalize_class_name(parse_file_class(file, class_from)) in known for file in files
    )


def list_classes(files: Sequence[Path], class_from: str) -> list[str]:
    """Return the sorted classes of some files; [] if a file has no class, or all have the same."""
    names = {parse_file_class(file, class_from) for file in files}
    return sorted(names) if len(names) > 1 and all(names) else []


def find_name_rules(files: Sequence[Path]) -> list[str]:
    """Return the values of `class_from` that find classes in the names of files, for `init`.

    A class is a word, not a number, and has two files or more. Of several rules that divide the
    files alike, the first rule is returned; the whole name does not count if its parts divide the
    files otherwise.
    """
    rule_by_division: dict[tuple[int, ...], str] = {}
    for rule in ("name", *(f"name:{part + 1}" for part in range(_MAX_NAME_PARTS))):
        names = [parse_file_class(file, rule) for file in files]
        counts = Counter(names)
        are_words = all(
            name[:1].isalpha() and name.lower() not in SPLIT_FOLDER_NAMES for name in counts
        )
        if are_words and len(counts) > 1 and min(counts.values()) > 1:
            numbers = {name: number for number, name in enumerate(counts)}
            rule_by_division.setdefault(tuple(numbers[name] for name in names), rule)
    rules = [*rule_by_division.values()]
    return rules[1:] if len(rules) > 2 and rules[0] == "name" else rules


def are_numbered_names(names: Sequence[str]) -> bool:
    """Return whether names differ only in their digits, as the names of devices and of days do.

    >>> [are_numbered_names(names) for names in (["pi-1", "pi-10"], ["yes", "no"], ["0", "1"])]
    [True, False, False]
    """
    stems = {re.sub(r"\d", "", name) for name in names}
    return len(stems) == 1 and stems != {""}


def is_class_rule(text: str | None) -> bool:
    """Return whether a text, such as the value of `--target`, is a value of `class_from`."""
    return re.fullmatch(CLASS_SOURCE_PATTERN, text or "") is not None


def describe_class_rule(class_from: str) -> str:
    """Return where a class comes from, such as "the name of the folder"."""
    if class_from.startswith("name:"):
        return f"part {class_from.removeprefix('name:')} of the file's name"
    return f"the name of the {'folder' if class_from == 'folder' else 'file'}"
