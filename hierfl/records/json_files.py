"""The one reader and the one writer of JSON files in run folders and model folders.

A reader gets a function that converts the parsed object to the file's type, such as
`Summary.from_json`. The JSON is strict: it has no NaN or Infinity, which many programs refuse.
"""

from __future__ import annotations

import json
import logging
import math
import os
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NoReturn

from hierfl.errors import ConfigError, PayloadError
from hierfl.process.replace_file import replace_file

log = logging.getLogger(__name__)

JsonRow = Mapping[str, Any]
"""A parsed JSON object, such as a line of metrics.jsonl."""

_DAMAGE_ERRORS = (ValueError, TypeError, LookupError, AttributeError, RecursionError, PayloadError)
"""What parsing and converting raise for a content that hierfl has not written."""


def read_record[T](
    file: Path, convert: Callable[[Any], T], key: str = "", remedy: str | None = None
) -> T | None:
    """Return the content of a file; None if the file does not exist.

    Args:
        file: the file.
        convert: turns the parsed JSON into the file's type.
        key: the option or the key of the topology that an error names.
        remedy: what the user can do about a damaged file.

    Raises:
        ConfigError: if the file is damaged or cannot be read.
    """
    if (data := _read_optional_file(file, key, remedy)) is None:
        return None
    try:
        return convert(json.loads(data, parse_constant=_refuse_non_finite))
    except _DAMAGE_ERRORS as error:
        cause = str(error).partition("\n")[0]
        raise ConfigError(key, f"{file} is damaged: {cause}", remedy) from None


def find_record[T](source: Path | bytes | str, convert: Callable[[Any], T]) -> T | None:
    """Return the content of a file or of a JSON text; None if it is missing or damaged."""
    try:
        data = source.read_bytes() if isinstance(source, Path) else source
        return convert(json.loads(data, parse_constant=_refuse_non_finite))
    except (OSError, *_DAMAGE_ERRORS):
        return None


def read_record_lines[T](file: Path, convert: Callable[[Any], T]) -> tuple[list[T], list[str]]:
    """Return the valid lines of a JSON Lines file, and descriptions of the damaged ones.

    Raises:
        ConfigError: if the file exists, but cannot be read.
    """
    found = [find_record(line, convert) for line in (_read_optional_file(file) or b"").splitlines()]
    bad = [number for number, record in enumerate(found, start=1) if record is None]
    damaged = []
    if len(bad) == 1:
        damaged.append(f"line {bad[0]} of {file.name} is damaged and is left out")
    elif bad:
        damaged.append(f"{len(bad)} lines of {file.name}, from line {bad[0]} on, are damaged")
    return [record for record in found if record is not None], damaged


def _read_optional_file(file: Path, key: str = "", remedy: str | None = None) -> bytes | None:
    try:
        return file.read_bytes()
    except (FileNotFoundError, NotADirectoryError):
        return None
    except OSError as error:
        raise ConfigError(key, f"cannot read {file}: {error.strerror}", remedy) from None


def _refuse_non_finite(word: str) -> NoReturn:
    raise ValueError(f"{word} is not valid JSON")


def write_record(
    file: Path, content: Any, *, durable: bool = True, indent: int | None = None
) -> None:
    """Replace a file by plain data; with `durable`, the new file survives a power cut.

    Raises:
        OSError: if the file cannot be written; it is then unchanged.
    """
    replace_file(file, encode_record(content, indent), durable=durable)


def append_record_line(file: Path, content: Any) -> None:
    """Append plain data to a JSON Lines file as a compact line.

    Raises:
        OSError: if the file cannot be written.
    """
    line = json.dumps(content, separators=(",", ":"), allow_nan=False) + "\n"
    with file.open("a+b") as stream:
        if stream.tell():
            stream.seek(-1, os.SEEK_END)
            if stream.read(1) != b"\n":  # the last process was killed within a line
                line = "\n" + line
        stream.write(line.encode())


def iterate_record_lines[T](file: Path, convert: Callable[[Any], T]) -> Iterator[T]:
    """Yield the valid lines of a JSON Lines file that must exist, and log the damaged ones.

    Raises:
        OSError: if the file cannot be read.
    """
    for line in filter(None, file.read_bytes().splitlines()):
        if (record := find_record(line, convert)) is None:
            log.warning("a damaged line in %s is left out: %.80r", file.name, line)
        else:
            yield record


def encode_record(content: Any, indent: int | None = None) -> bytes:
    """Return plain data as the content of a file or, without `indent`, as a line of a file."""
    return f"{dump_strict_json(content, indent)}\n".encode()


def nan_to_none(value: Any) -> Any:
    """Replace numbers that are not finite by None.

    >>> nan_to_none({"loss": float("nan"), "rounds": [1, float("inf")]})
    {'loss': None, 'rounds': [1, None]}
    """
    if isinstance(value, float):
        return float(value) if math.isfinite(value) else None
    if isinstance(value, Mapping):
        return {key: nan_to_none(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [nan_to_none(inner) for inner in value]
    return value


def dump_strict_json(value: Any, indent: int | None = None) -> str:
    """Serialize a value as JSON, writing null for NaN and infinity."""
    return json.dumps(nan_to_none(value), indent=indent, allow_nan=False)
