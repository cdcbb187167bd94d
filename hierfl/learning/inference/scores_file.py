"""Writes a model's scores as rows of a CSV file or an Excel workbook, or as lines of JSON."""

from __future__ import annotations

import json
import math
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from itertools import count
from math import isfinite
from pathlib import Path
from typing import IO, Any

from hierfl.encoding import format_path
from hierfl.errors import ConfigError, format_pip_command
from hierfl.learning.inference.base_predictor import SampleScores
from hierfl.quoting import escape_surrogates, format_csv_line, write_xlsx_row

ScoresWriter = Callable[[SampleScores, str], None]

OpenedOutput = tuple[IO[Any], Callable[[Any], None]]
"""A file, and a function that adds a row to it."""


def check_output_is_not_input(out: Path | None, paths: Sequence[Path]) -> None:
    """Raise a ConfigError if the output file is one of the input files."""
    if out is None or not out.exists():
        return
    if any(path.exists() and path.samefile(out) for path in paths):
        raise ConfigError(
            "--out", f"{out} has the samples, and would be replaced", "Give another file."
        )


@contextmanager
def open_scores_file(
    out: Path | None, as_json: bool = False, files: bool = False
) -> Iterator[ScoresWriter]:
    """Open an output file; yield a function `write(scores, input_file_name)` that adds rows.

    Each row has the number of its sample in its file, from 1.

    Args:
        out: the file, which is replaced; .xlsx: an Excel workbook; None: standard output.
        as_json: whether to write lines of JSON instead of CSV.
        files: whether rows also have the names of their files.

    Raises:
        ConfigError: if it cannot be written.
    """
    counts = Counter[str]()
    header: list[str] = []

    def write(scores: SampleScores, file: str) -> None:
        names = ["row", *scores]
        if files:
            names.insert(0, "file")
        if names != header and not as_json:  # a newer model can have other outputs
            header[:] = names
            add(names)
        for values in zip(*(column.tolist() for column in scores.values()), strict=True):
            counts[file] += 1
            row = [counts[file], *values]
            if files:
                row.insert(0, format_path(file))
            add(dict(zip(names, row, strict=True)) if as_json else row)
        stream.flush()

    is_workbook = out is not None and out.suffix.lower() == ".xlsx" and not as_json
    try:
        with (
            _open_workbook_output(out)
            if out and is_workbook
            else _open_text_output(out, as_json) as (stream, add)
        ):
            yield write
    except OSError as error:
        if out is None:
            raise
        raise ConfigError("--out", f"cannot write {out}: {error.strerror}") from error


@contextmanager
def _open_text_output(out: Path | None, as_json: bool) -> Iterator[OpenedOutput]:
    """Write CSV, whose rows are lists, or lines of JSON, which are dicts."""
    with out.open("w", encoding="utf-8", newline="") if out else nullcontext(sys.stdout) as stream:
        line_end = "\r\n" if out else "\n"

        def add(row: Any) -> None:
            if as_json:
                known = {name: _replace_non_finite(value) for name, value in row.items()}
                stream.write(f"{escape_surrogates(json.dumps(known, ensure_ascii=False))}\n")
            else:
                stream.write(format_csv_line(map(_format_csv_cell, row), line_end))

        yield stream, add


@contextmanager
def _open_workbook_output(file: Path) -> Iterator[OpenedOutput]:
    """Write a workbook with one sheet.

    Raises:
        ConfigError: if XlsxWriter is not installed, or Excel cannot hold the table.
    """
    try:
        from xlsxwriter import Workbook
    except ImportError:
        raise ConfigError(
            "--out", f"{file} needs XlsxWriter", format_pip_command("hierfl[excel]")
        ) from None
    with file.open("wb") as stream, Workbook(stream, {"constant_memory": True}) as book:
        sheet = book.add_worksheet("scores")
        rows = count()

        def add(values: list[object]) -> None:
            if not write_xlsx_row(sheet, next(rows), map(_format_workbook_cell, values)):
                raise ConfigError(
                    "--out",
                    f"Excel cannot read so many rows or columns of {file}, or so long a text",
                    "Write a .csv file.",
                )

        yield stream, add


def _replace_non_finite(value: object) -> object:
    return None if isinstance(value, float) and not isfinite(value) else value


def _format_csv_cell(value: object) -> object:
    """Return a cell: classes have names, and what is missing is empty.

    Numbers have six digits, and large ones all nine that float32 can have, such as prices.
    """
    if not isinstance(value, float):
        return value
    if math.isnan(value):
        return ""
    digits = 6 if abs(value) < 1e5 else 9
    return f"{value:.{digits}g}"


def _format_workbook_cell(value: object) -> object:
    """Return a value as `_format_csv_cell` does, except that finite numbers stay numbers."""
    if isinstance(value, float) and isfinite(value):
        return float(str(_format_csv_cell(value)))
    return _format_csv_cell(value)
