"""Opens the files of a table, whatever their container, and puts rotated logs in order."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import numpy as np

from hierfl.config.data_section import Csv
from hierfl.errors import DataError
from hierfl.limits import report_memory_error
from hierfl.log_names import get_original_path, rank_by_rotation
from hierfl.tables.binary_tables import (
    ParquetSource,
    WorkbookSource,
    is_parquet,
    is_workbook,
)
from hierfl.tables.csv_file import CsvFile, read_skipping_unreadable
from hierfl.tables.json_lines import (
    JSON_LINES_SUFFIXES,
    PROBE_BYTES,
    JsonLinesSource,
    is_json_lines,
)
from hierfl.tables.long_table import (
    ReadingGrid,
    WideTableSource,
    get_reading_settings,
    select_reading_columns,
)
from hierfl.tables.table_source import (
    GZIP_SIGNATURE,
    SIGNATURE_BYTES,
    TableSource,
    TextSource,
    UnreadableTableError,
)
from hierfl.tables.time_columns import find_time_columns, parse_time_columns
from hierfl.tables.times import parse_timestamps

TABLE_SUFFIXES = (".csv", ".tsv", *JSON_LINES_SUFFIXES, ".parquet", ".xlsx")
"""The suffixes of files that are tables."""

TEXT_SUFFIXES = (".txt", ".log", ".dat", ".data", ".json")
"""The suffixes of files that can be tables, or other text."""


def can_grow(path: Path) -> bool:
    """Return whether a file is plain text, to which rows can be appended."""
    start = _read_signature(path)
    return not (start.startswith(GZIP_SIGNATURE) or is_parquet(start) or is_workbook(path, start))


def is_csv_text(path: Path, settings: Csv) -> bool:
    """Return whether a file is neither packed nor in another container than CSV."""
    start = TextSource(path, settings).read_start(PROBE_BYTES)
    return can_grow(path) and not is_json_lines(path, start, settings)


def _read_signature(path: Path) -> bytes:
    with path.open("rb") as stream:
        return stream.read(SIGNATURE_BYTES)


def _open_source(path: Path, settings: Csv) -> TableSource:
    """Return the source of a file's lines; the file's first bytes decide the kind of source."""
    start = _read_signature(path)
    if is_parquet(start):
        return ParquetSource(path, settings.has_basic_rules)
    if is_workbook(path, start):
        return WorkbookSource(path, settings.sheet, settings.has_basic_rules)
    text = TextSource(path, settings)
    if start.startswith(GZIP_SIGNATURE):
        text.check_archive()
    if is_json_lines(path, text.read_start(PROBE_BYTES), settings):
        return JsonLinesSource(text)
    return text


def open_table(path: Path, settings: Csv, similar_file: CsvFile | None = None) -> CsvFile:
    """Open a file of CSV, JSON Lines, Parquet or Excel, without regard to `settings.long`.

    Args:
        path: the file.
        settings: the settings of the reader.
        similar_file: a file whose dialect may be reused; see `CsvFile`. If `similar_file` has the
            same path, it is returned itself.

    Raises:
        UnreadableTableError: if the file is damaged, or is no table.
        DataError: if the extra for the file's format is not installed.
    """
    if similar_file is not None and similar_file.path == path:
        return similar_file
    return CsvFile(path, settings, similar_file=similar_file, source=_open_source(path, settings))


def open_tables(paths: Sequence[Path], settings: Csv, unreadable: dict[str, str]) -> list[CsvFile]:
    """Open the files of a data set; files with the largest file's header share its dialect.

    With `settings.long`, all files together become one table. Unreadable files are skipped and
    recorded in `unreadable`; see `read_skipping_unreadable`.
    """
    if settings.long is not None:
        return [_open_long_table(paths, settings, unreadable)]
    # A short file has too few rows to show its dialect, so the largest one is examined first.
    largest = None
    if len(paths) > 1:
        path = max(paths, key=os.path.getsize)
        with suppress(UnreadableTableError), report_memory_error(path):
            largest = open_table(path, settings)
    files = read_skipping_unreadable(
        paths, partial(open_table, settings=settings, similar_file=largest), unreadable
    )
    return _sort_rotated_files(files, settings) if settings.rotated else files


def _sort_rotated_files(files: Sequence[CsvFile], settings: Csv) -> list[CsvFile]:
    """Sort the files of each log by their first times or, without times, by their names."""
    files = sorted(files, key=lambda file: rank_by_rotation(file.path))
    with_rows = [file for file in files if file.sample_cells[0]]
    times = parse_timestamps([_find_first_time(file, settings) for file in with_rows], settings)
    if not np.isfinite(times).all():
        return files
    first_times = dict(zip(with_rows, times.tolist(), strict=True))
    return sorted(
        files, key=lambda file: (get_original_path(file.path), first_times.get(file, np.inf))
    )


def _find_first_time(file: CsvFile, settings: Csv) -> str:
    """Return the text of a file's first time from a clock that was set; "" if it has no times."""
    columns = find_time_columns(file.sample_cells, file.names, settings)
    is_known = np.isfinite(parse_time_columns(file.sample_cells, columns, settings))
    return " ".join(file.sample_cells[column][int(is_known.argmax())] for column in columns)


def _open_long_table(paths: Sequence[Path], settings: Csv, unreadable: dict[str, str]) -> CsvFile:
    """Return the readings of all files as one table, with a column for each sensor."""
    grid = ReadingGrid(settings)
    long = settings.long
    assert long is not None

    def add_file(file: CsvFile) -> CsvFile:
        columns, texts = select_reading_columns(file, long)
        grid.add_blocks(file.read_blocks(columns, texts, min_rows_for_truncation=5))
        grid.skipped_lines += file.source.skipped_lines
        return file

    files = open_tables(paths, get_reading_settings(settings), unreadable)
    files = read_skipping_unreadable(files, add_file, unreadable)
    path = find_common_path(paths)
    with report_memory_error(path):
        source = grid.take_rows(path)
    if source is None:
        raise DataError(f"{path}: there are no readings")
    return make_wide_table(path, settings, source, files[0])


def make_wide_table(
    path: Path, settings: Csv, source: WideTableSource, long_file: CsvFile
) -> CsvFile:
    """Return the table of a grid's rows, which writes numbers in the same way as `long_file`."""
    if long_file.dialect.separator in ";\t":
        source.separator = long_file.dialect.separator
    source.decimal = long_file.source.decimal
    return CsvFile(path, settings, source=source)


def find_common_path(paths: Sequence[Path]) -> Path:
    """Return the only path, or the folder that contains all paths."""
    if len(paths) == 1:
        return paths[0]
    if any(path.is_absolute() for path in paths):
        paths = [path.absolute() for path in paths]
    return Path(os.path.commonpath(paths))
