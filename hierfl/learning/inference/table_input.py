"""Reads the tables to which a model is applied: whole files, growing files and standard input."""

from __future__ import annotations

import glob
import gzip
import logging
import os
import sys
import zlib
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import suppress
from io import BufferedIOBase
from pathlib import Path

from hierfl.config.data_section import Csv
from hierfl.errors import ConfigError, DataError
from hierfl.learning.data.readers.files import (
    drop_absent_folders,
    empty_file_error,
    find_matching_files,
    report_unreadable_files,
    warn_about_unused_files,
)
from hierfl.log_names import get_original_path, rank_by_rotation
from hierfl.tables.columns import TableColumns
from hierfl.tables.csv_file import ColumnGroups, CsvFile, CsvRowBlock
from hierfl.tables.growing_json import GrowingTableReader
from hierfl.tables.long_table import (
    ReadingGrid,
    get_reading_settings,
    select_reading_columns,
)
from hierfl.tables.table_files import (
    can_grow,
    find_common_path,
    make_wide_table,
    open_table,
    open_tables,
)
from hierfl.tables.table_source import UnreadableTableError

log = logging.getLogger(__name__)

STDIN_READ_BYTES = 1 << 16

FILE_READ_BYTES = 1 << 22
"""The bytes of a growing file that are read at a time."""

_TAIL_BYTES = 256
"""The number of bytes before its former end by which a followed file is recognized."""

_STDIN_NAME = Path("standard input")


class TableInput:
    """Reads the rows of new tables in blocks; a long table's readings are first put on a grid.

    Args:
        settings: the settings of the reader, whose features are the model's columns.
        select_columns: returns the `columns` and `texts` of `CsvFile.read_blocks` for a table.
    """

    def __init__(
        self, settings: Csv, select_columns: Callable[[CsvFile], tuple[TableColumns, ColumnGroups]]
    ) -> None:
        self._settings = settings
        self._select_columns = select_columns
        self._grid = None if settings.long is None else ReadingGrid(settings)
        self._file_settings = settings if settings.long is None else get_reading_settings(settings)
        self._long_file: CsvFile | None = None
        self._growing_files: dict[Path, tuple[GrowingTableReader, bytes]] = {}
        self._whole_file_sizes: dict[Path, int] = {}
        self._finished_files: set[Path] = set()
        self._unreadable_sizes: dict[Path, int] = {}
        self._is_first_poll = True

    def read_blocks(self, paths: Sequence[Path]) -> Iterator[CsvRowBlock]:
        """Yield the rows of files and folders, as they are now.

        The readings in each folder make one long table, and so do the readings in all named files.
        """
        self._warn_about_unused_files(paths)
        if self._grid is not None:
            groups = [self._list_files(path) for path in paths if path.is_dir()]
            groups.append([path for path in paths if not path.is_dir()])
        else:
            groups = [self._list_files(path) for path in paths]
        for files in filter(None, groups):
            for table in self._open_tables(files):
                yield from table.read_blocks(*self._select_columns(table))

    def read_new_blocks(self, paths: Sequence[Path]) -> Iterator[CsvRowBlock]:
        """Yield the rows that files and folders have got since the last call.

        Raises:
            ConfigError: if the paths are several long tables; see `read_blocks`.
        """
        if self._grid is not None and len(paths) > 1 and any(path.is_dir() for path in paths):
            raise ConfigError(
                "--follow",
                "takes one long table: one folder, or some files",
                "Start a command for each folder.",
            )
        if self._is_first_poll:
            self._warn_about_unused_files(paths)
        for path in paths:
            for file in self._list_followed_files(path):
                yield from self._divert_long_table_blocks(
                    self._read_new_rows(file, is_named=file == path)
                )
        self._is_first_poll = False
        if paths:
            yield from self._take_grid_rows(find_common_path(paths), is_complete=False)

    def read_stdin(self, follow: bool) -> Iterator[list[CsvRowBlock]]:
        """Yield the rows on standard input as they arrive.

        Without `follow`, a long table is first read to its end, since it may be sorted by sensor.
        """
        reader = GrowingTableReader(_STDIN_NAME, self._file_settings, self._select_file_columns)
        data = None
        while data != b"":
            data = os.read(sys.stdin.fileno(), STDIN_READ_BYTES)  # as soon as there is something
            blocks = [*self._divert_long_table_blocks(reader.feed(data, last=not data))]
            if follow or not data:
                blocks += self._take_grid_rows(_STDIN_NAME, is_complete=not data)
            yield blocks

    def _open_tables(self, files: Sequence[Path]) -> Iterator[CsvFile]:
        """Open files; damaged ones are left out with a warning, unless all are damaged."""
        if self._settings.rotated or self._settings.long:
            unreadable: dict[str, str] = {}
            tables = open_tables(files, self._settings, unreadable)
            report_unreadable_files(unreadable, len(files), max_share=1)
            yield from tables
            return
        errors = []
        for file in files:  # one at a time, since a workbook is held in memory
            try:
                table = open_table(file, self._settings)
            except UnreadableTableError as error:
                errors.append(error)
                if len(errors) == len(files):
                    raise errors[0] from None
                log.warning("%s", error.message)
            else:
                yield table

    def _list_files(self, path: Path) -> list[Path]:
        if not path.is_dir():
            return [path]
        return [file for file in self._match_files(path) if not empty_file_error(file)]

    def _match_files(self, folder: Path) -> list[Path]:
        pattern = drop_absent_folders(self._settings.files, folder)
        return find_matching_files(folder, pattern, (), bool(self._settings.rotated))

    def _warn_about_unused_files(self, paths: Sequence[Path]) -> None:
        for folder in filter(Path.is_dir, paths):
            used = []
            with suppress(DataError):  # without --follow, it is raised when the files are read
                used = self._match_files(folder)
            warn_about_unused_files(folder, used)

    def _list_followed_files(self, path: Path) -> list[Path]:
        try:
            files = self._list_files(path)
        except (DataError, FileNotFoundError):  # files may still come, or are being rotated
            return []
        if not self._settings.rotated or not path.is_dir():
            return files
        if self._is_first_poll:
            return sorted(files, key=rank_by_rotation)
        # A file that is rotated from now on has been read under its first name.
        return [file for file in files if get_original_path(file) == file]

    def _read_new_rows(self, path: Path, is_named: bool) -> Iterator[CsvRowBlock]:
        """Yield a file's new rows; `is_named` says that the user has named it, not its folder."""
        try:
            size = path.stat().st_size
        except FileNotFoundError:  # a log between its rotation and its next row
            return
        if path in self._finished_files or self._unreadable_sizes.get(path) == size:
            return
        if path in self._growing_files or can_grow(path):
            yield from self._read_appended_rows(path, size)
            return
        # The file may still be being written: wait until two polls see the same size.
        if not self._is_first_poll and self._whole_file_sizes.get(path) != size:
            self._whole_file_sizes[path] = size
            return
        if is_named:
            log.warning("%s cannot grow, so it is read once; follow its folder for new files", path)
        try:
            table = open_table(path, self._file_settings)
            yield from table.read_blocks(*self._select_file_columns(table))
        except UnreadableTableError as error:
            log.warning("%s", error.message)
            self._unreadable_sizes[path] = size  # its writer may only have paused
        else:
            self._finished_files.add(path)

    def _read_appended_rows(self, path: Path, size: int) -> Iterator[CsvRowBlock]:
        """Yield a text file's new rows; a file that was replaced is read from its start."""
        with path.open("rb") as stream:
            if path in self._growing_files:
                if (yield from self._continue_reading(path, stream)):
                    return
                is_rotated = yield from self._read_rest_of_rotated_file(path)
                if is_rotated and not size:  # the logger may still write to the renamed file
                    return
                del self._growing_files[path]
            if size:  # its first bytes show which format it has
                reader = GrowingTableReader(path, self._file_settings, self._select_file_columns)
                self._growing_files[path] = reader, b""
                yield from self._continue_reading(path, stream)

    def _continue_reading(
        self, path: Path, stream: BufferedIOBase
    ) -> Generator[CsvRowBlock, None, bool]:
        """Yield the rows after the bytes that were last read of `path`; False if they are gone."""
        reader, tail = self._growing_files[path]
        stream.seek(reader.bytes_fed - len(tail))
        if stream.read(len(tail)) != tail:
            return False
        while data := stream.read(FILE_READ_BYTES):
            tail = (tail + data[-_TAIL_BYTES:])[-_TAIL_BYTES:]
            self._growing_files[path] = reader, tail
            yield from reader.feed(data)
        return True

    def _read_rest_of_rotated_file(self, path: Path) -> Generator[CsvRowBlock, None, bool]:
        """Yield the rows that a log has got between the last poll and its rotation.

        Returns:
            Whether the log was found under its new name, and is not packed yet.
        """
        try:
            versions = find_matching_files(path.parent, glob.escape(path.name), [path], True)
            newest = max(versions, key=os.path.getmtime)
            is_packed = not can_grow(newest)
        except (DataError, OSError):
            return False
        with (
            suppress(OSError, EOFError, zlib.error),  # it is just being packed, or damaged
            gzip.open(newest) if is_packed else newest.open("rb") as stream,
        ):
            return (yield from self._continue_reading(path, stream)) and not is_packed
        return False

    def _select_file_columns(self, file: CsvFile) -> tuple[TableColumns, ColumnGroups]:
        """Return what is read of a followed file: the model's columns, or else the readings."""
        if self._settings.long is None:
            return self._select_columns(file)
        self._long_file = file
        return select_reading_columns(file, self._settings.long)

    def _divert_long_table_blocks(self, blocks: Iterable[CsvRowBlock]) -> Iterable[CsvRowBlock]:
        """Return the blocks of an ordinary table; add the blocks of a long table to the grid."""
        if self._grid is None:
            return blocks
        try:
            self._grid.add_blocks(blocks, is_whole_file=False)
        except UnreadableTableError as error:  # later lines still count
            log.warning("%s", error.message)
        return []

    def _take_grid_rows(self, path: Path, is_complete: bool) -> Iterator[CsvRowBlock]:
        if self._grid is None or self._long_file is None:
            return
        if source := self._grid.take_rows(path, is_complete):
            table = make_wide_table(path, self._settings, source, self._long_file)
            yield from table.read_blocks(*self._select_columns(table))
