"""Reads text files for an encoder: each line is a sample, and its folder the class."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import torch

from hierfl.config.data_section import TextFiles
from hierfl.encoding import encoding_of
from hierfl.errors import DataError
from hierfl.learning.data import Data, Targets
from hierfl.learning.readers.files import halves
from hierfl.learning.samples import Texts
from hierfl.protocol.names import composed


def read_lines(keys: TextFiles, root: Path, targets: Targets) -> Data:
    """Return the lines of the files that are not empty, with their classes if the task has targets.

    Raises:
        DataError: if there are no such files, or if one is in no folder of a class.
    """
    parts = halves(root, keys.files, keys.test)
    files = [file for part in parts for file in part]
    if targets != "none" and (loose := [file for file in files if file.parent == root]):
        raise DataError(
            f"{loose[0]}: it is in no folder of a class",
            "Move it into a subfolder with the name of its class. If a column has the classes, "
            "use the reader csv.",
        )
    labels = None if targets == "none" else sorted({composed(file.parent.name) for file in files})
    return Data(*(_texts(part, labels) for part in parts), labels=labels)


def _texts(files: Sequence[Path], labels: list[str] | None) -> Texts:
    found = [(line, composed(file.parent.name)) for file in files for line in lines_in(file)]
    classes = torch.tensor([labels.index(name) for _, name in found]) if labels else None
    return Texts([[line for line, _ in found]], classes)


def lines_in(file: Path) -> list[str]:
    """Return the lines of a file that are not empty.

    Raises:
        DataError: if it is no text in UTF-8 or UTF-16.
    """
    try:
        with file.open("rb") as stream:
            encoding = encoding_of(stream.read(4))
        with file.open(encoding=encoding) as lines:
            return [*filled(lines)]
    except UnicodeDecodeError:
        raise DataError(f"{file}: it is no text in UTF-8", "Save it as UTF-8.") from None
    except OSError as error:
        raise DataError(f"{file}: {error.strerror}") from None


def filled(lines: Iterable[str]) -> Iterator[str]:
    """Yield the lines that are not empty, without the spaces around them."""
    return filter(None, map(str.strip, lines))
