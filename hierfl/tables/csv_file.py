"""Reads the rows of CSV files in blocks, and refuses rows that do not fit the detected dialect.

Real files have titles, footnotes, repeated headers, decimal commas, and lines that a power cut has
torn. `CsvFile` detects the dialect from a sample of the first lines. Each block of lines is then
parsed by NumPy, which is fast. If NumPy cannot parse a block, a careful parser takes over, which
skips comments and notes, and names the line of a bad row.
"""

from __future__ import annotations

import csv
import logging
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import chain, compress, islice, repeat, zip_longest
from pathlib import Path
from sys import intern
from typing import Any, override

import numpy as np

from hierfl.config.data_section import Csv
from hierfl.config.yaml_dialect import format_inline_value
from hierfl.datastats.name_matching import ABSENT_COLUMN, normalize_nfc
from hierfl.errors import DataError, RefusedDataError
from hierfl.limits import MAX_COLUMNS, report_memory_error
from hierfl.numerics.buffers import Array
from hierfl.quoting import escape_unprintable
from hierfl.tables.cells import (
    OTHER_DECIMAL_SIGN,
    are_numbers,
    has_accounting_sign,
    is_word_column,
    parse_number,
    parse_number_any_decimal,
    parse_numbers,
)
from hierfl.tables.columns import TableColumns
from hierfl.tables.dialect import (
    INVISIBLE_CHARS,
    AmbiguousDecimalError,
    ColumnIndex,
    CsvDialect,
    CsvRecord,
    count_filled_cells,
    count_wide_columns,
    detect_decimal_sign,
    detect_dialect,
    detect_header,
    find_column_positions,
    find_flagged_number,
    is_data_cell,
    parse_records,
)
from hierfl.tables.fault_codes import list_missing_numbers, list_missing_texts
from hierfl.tables.lines import LineReader
from hierfl.tables.table_source import TableSource, TextSource, UnreadableTableError
from hierfl.tables.torn_lines import TornLineFinder
from hierfl.tables.total_rows import TotalRowFinder
from hierfl.units import format_count

log = logging.getLogger(__name__)

CSV_KEY = "data.dataset.csv"

DIALECT_SAMPLE_LINES = 500
"""The number of lines at the start of a file from which its dialect is detected."""

SAMPLE_CHARS = 4_000_000
"""The sample of a wide table ends after this many characters, to limit its memory."""
MIN_SAMPLE_LINES = 30
"""The minimum number of lines in the sample, however long they are."""

READ_BLOCK_CHARS = 1 << 16
"""The characters that are read at a time, for every `BLOCK_COLUMNS` columns."""

BLOCK_COLUMNS = 128

_UNDECODED_BYTE_PATTERN = re.compile("[\0\udc80-\udcff]")

_DECIMAL_SWAP_TABLES = {".": {}, ",": str.maketrans(".,", ",."), None: str.maketrans(".\1", "\1.")}
"""For each decimal sign, a translation after which NumPy reads only numbers with that sign.

Applying a translation twice restores the text. While the sign is unknown (None), points are hidden,
so that NumPy fails on the first fraction and the sign is detected.
"""

ColumnGroups = Sequence[Sequence[int]]


_LOGGED_WARNINGS: set[tuple[Path, str]] = set()


class MissingNamesError(UnreadableTableError):
    """A file has rows of `width` cells, but no line with the names of its columns."""

    def __init__(self, path: Path, width: int) -> None:
        super().__init__(
            f"{path}, line 1: its first line has numbers instead of the names of the columns",
            f"Insert a first line such as temperature,humidity,label, or set {CSV_KEY}.names "
            f"to {format_count(width, 'name')}.",
        )
        self.width = width


@dataclass(frozen=True)
class CsvRowBlock:
    """Consecutive rows of a CSV file, converted to numbers.

    Attributes:
        path: the file.
        lines: the number of each row's first line.
        rows: float64 [n, f]; see `TableColumns`.
        texts: for each requested group of columns, the joined text of each row.
    """

    path: Path
    lines: Sequence[int]
    rows: Array
    texts: Sequence[Sequence[str]]


def warn_once_per_folder(path: Path, text: str) -> None:
    """Log a warning about a file, unless the same text was logged for a file in its folder."""
    if text and (path.parent, text) not in _LOGGED_WARNINGS:
        _LOGGED_WARNINGS.add((path.parent, text))
        log.warning("%s", escape_unprintable(f"{path}: {text}"))


def join_text_columns(columns: Sequence[Sequence[str]], count: int) -> list[str]:
    """Join columns, such as date and time, into one text for each of `count` rows."""
    return [*map(" ".join, zip(*columns, strict=True))] or [""] * count


def format_column_rename_hint(device: str, names: Sequence[str]) -> str:
    """Return the hint that shows how to map a device's own column names to `names`."""
    pairs = ", ".join(f"ITS_NAME: {format_inline_value(name)}" for name in names[:4])
    of_device = f"{format_inline_value(device)}: {{{pairs}}}"
    return f"For other names of the same columns, set {CSV_KEY}.columns: {{{of_device}}}"


def format_real_values_hint(column: str) -> str:
    """Return the hint that shows how to say that the numbers of a column are readings."""
    return f"If it is a reading, set {CSV_KEY}.real_values: [{format_inline_value(column)}]."


class CsvFile:
    """A CSV file with its detected dialect, whose rows can be read in blocks.

    Args:
        path: the file.
        settings: the settings of the reader.
        lines: the file's first lines, if they are not to be read from `path`.
        similar_file: another file, whose dialect is reused if both have the same header; see
            `CsvDialect.get_header_signature`.
        source: supplies the lines; None: `path` is a text file. `open_table` chooses the source.

    Attributes:
        dialect: the file's layout.
        names: the column names, after the renames of `settings.columns`.
        index: finds the position of a column by its name in `names`.
        repeated: the names that several columns have.
        sample_cells: the cells of each column in the first rows.
        default_decimal: the decimal sign of similar files; None if it is not known.
        has_decimal_commas: whether the user has confirmed that commas are decimal signs.
        has_totals: whether a total has been left out of the rows that were read.

    Raises:
        UnreadableTableError: if the file has no header, or is no table.
    """

    def __init__(
        self,
        path: Path,
        settings: Csv,
        lines: Sequence[str] | None = None,
        similar_file: CsvFile | None = None,
        source: TableSource | None = None,
    ) -> None:
        self.path = path
        self.source = source or TextSource(path, settings)
        self.has_decimal_commas = False
        self.has_totals = False
        self._settings = settings
        self.default_decimal: str | None = None
        if lines is None:
            with self.source.open_text() as stream:
                lines = self._take_sample(LineReader(stream, path, UnreadableTableError))
        else:
            lines = self._take_sample(lines)
        self._has_long_sample = sum(map(len, lines)) > SAMPLE_CHARS
        try:
            dialect = self._find_dialect(lines, similar_file)
        except csv.Error:
            raise UnreadableTableError(
                f"{path}: a quote is not closed, or the file is not a table"
            ) from None
        if dialect is None:
            raise UnreadableTableError(f"{path}: the file is empty")
        if not dialect.names:
            raise MissingNamesError(path, dialect.width)
        self._check_width(len(dialect.names))
        self._check_text(["".join(dialect.names)], [dialect.header_lines])
        self.dialect = replace(dialect, decimal=self.source.decimal or settings.decimal)
        self.names = rename_columns(dialect.names, settings)
        self.index = ColumnIndex(self.names)
        self.repeated = {name for name, count in Counter(self.names).items() if count > 1}
        self._missing_texts = dict.fromkeys(list_missing_texts(settings), "")
        self._missing_numbers = list_missing_numbers(settings)
        self._header_signature = dialect.get_header_signature(lines)
        self._widths = len(self.names), dialect.width
        above = (
            record.cells
            for record in parse_records(lines[: dialect.header_lines], dialect.separator)
        )
        self._header_records = [cells for cells in above if not all(map(is_data_cell, cells))]
        self._trailing_notes: list[CsvRecord] = []
        self._total_finder: TotalRowFinder | None = None
        self._next_row_line = dialect.header_lines + 1
        self._first_records = self._parse_full_records(
            lines[dialect.header_lines :], self._next_row_line
        )
        # The label of a total would make a column of numbers or dates look like a column of words.
        while settings.is_screened and _ends_in_label(self._first_records):
            self._first_records.pop()
        for record in self._first_records:  # saves memory in data sets of many similar files
            record.cells[:] = map(intern, record.cells)
        self.sample_cells = self._transpose_records(self._first_records)

    @override
    def __str__(self) -> str:
        return str(self.path)

    def locate_columns(self, names: Sequence[str]) -> list[int]:
        """Return the position of each named column; `ABSENT_COLUMN` if it is `optional`.

        Raises:
            DataError: if the file has rows but only some of the columns, as after a firmware
                update. All later files will be the same, so the file is not skipped as damaged.
            UnreadableTableError: if a column is missing in any other case, or occurs twice.
        """
        distinct_names = list(dict.fromkeys(names))
        positions = dict(zip(distinct_names, self.index.places(distinct_names), strict=True))
        optional = ColumnIndex(self._settings.optional or ())
        absent = [name for name, at in positions.items() if at == ABSENT_COLUMN]
        missing = [name for name in absent if optional.place(name) == ABSENT_COLUMN]
        for name, at in positions.items():
            if name in missing:
                device = next(iter(self._settings.columns or ["DEVICE"]))
                has_other_layout = len(self.sample_cells[0]) > 0 and len(absent) < len(positions)
                error_type = DataError if has_other_layout else UnreadableTableError
                present = ", ".join(filter(None, self.names))
                raise error_type(
                    f"{self}: there is no column {name!r}",
                    f"It has {present}.\n{format_column_rename_hint(device, missing)}",
                )
            if at != ABSENT_COLUMN and self.names[at] in self.repeated:
                raise UnreadableTableError(
                    f"{self}: two columns are named {name!r}",
                    f"Rename one, or select the other columns with {CSV_KEY}.features.",
                )
        return [positions[name] for name in names]

    def has_words(self, column: int) -> bool | None:
        """Return whether a column's first values are words, not numbers; None if it is empty."""
        found = self._are_words(self.sample_cells[column])
        may_have_more = (
            self._has_long_sample or len(self._first_records) > DIALECT_SAMPLE_LINES // 2
        )
        return (
            self._word_columns_beyond_sample.get(column)
            if found is None and may_have_more
            else found
        )

    def cells(self, column: int) -> Iterator[str]:
        """Yield a column's cells: first those sampled in memory, then those read from the file."""
        yield from self.sample_cells[column]
        for cells in self.read_cell_blocks():
            yield from cells[column]

    def read_cell_blocks(self) -> Iterator[list[Sequence[str]]]:
        """Yield the cells of each column for blocks of the file's complete rows."""
        return map(self._transpose_records, self._iter_record_chunks())

    def read_cell(self, line: int, column: int) -> str:
        """Return the text in a column of the row that begins at line number `line`."""
        cells = next(
            (
                record.cells
                for part in self._iter_record_chunks()
                for record in part
                if record.line == line
            ),
            [],
        )
        return "".join(cells[column : column + 1])

    def format_cell_location(self, line: int, column: int) -> str:
        """Return "FILE, line N, column NAME", for messages."""
        place = self.source.describe_line(line)
        return f"{self}, {place}, column {self.names[column] or column + 1}"

    def read_blocks(
        self, columns: TableColumns, texts: ColumnGroups = (), min_rows_for_truncation: int = 0
    ) -> Iterator[CsvRowBlock]:
        """Yield all rows of the file in blocks, except for totals and a few torn lines.

        Args:
            columns: the columns that are read.
            texts: groups of columns whose texts are needed, such as date and time.
            min_rows_for_truncation: a last line without a line break is skipped if at least this
                many rows show that it is cut off; 0: never.

        Raises:
            UnreadableTableError: if a row does not fit the names of the columns, or a cell is no
                number.
            DataError: if the decimal sign is not known, or the first or last row may be a total.
        """
        self._total_finder = None
        self._next_row_line = self.dialect.header_lines + 1
        self.resolve_decimal_sign(columns)
        torn: set[int] | None = None  # the search is slow, so it waits for a sign of damage
        skipped: list[int] = []
        for first, lines in self._iter_line_chunks():
            last = first + len(lines) - 1
            if min_rows_for_truncation and self._is_truncated_line(
                lines[-1], last, min_rows_for_truncation
            ):
                warn_once_per_folder(self.path, f"without its last line, {last}, which is cut off")
                lines.pop()
            if not lines:
                continue
            block = None
            if torn is None and "\0" not in "".join(lines):
                block = self._try_parse_block(lines, first, columns, texts)
            if block is None:
                torn = self._find_torn_lines(columns) if torn is None else torn
                for number in torn.intersection(range(first, first + len(lines))):
                    lines[number - first] = "\n"
                    skipped.append(number)
                skipped += [note.line for note in self._trailing_notes if note.line in torn]
                self._trailing_notes = [
                    note for note in self._trailing_notes if note.line not in torn
                ]
                block = self.parse_block(lines, first, columns, texts)
            if block.lines:
                yield block
        self.drop_trailing_notes()
        self._check_no_doubtful_total(columns)
        if skipped:
            self.source.skipped_lines = len(skipped)
            count = format_count(len(skipped), "torn line")
            warn_once_per_folder(self.path, f"without {count}, first line {min(skipped)}")

    def drop_trailing_notes(self) -> None:
        """Discard the notes (footnotes, sources) below the last row, with a warning."""
        if below := self._trailing_notes:
            notes = format_count(len(below), "line")
            warn_once_per_folder(
                self.path, f"without {notes} below the table, from line {below[0].line} on"
            )
        self._trailing_notes = []

    def resolve_decimal_sign(
        self, columns: TableColumns, parts: Iterable[Sequence[CsvRecord]] | None = None
    ) -> None:
        """Detect whether the file's decimal sign is "." or ",", unless it is already known.

        Args:
            columns: the columns that are read.
            parts: lists of records; by default the file's first rows, and then the whole file.

        Raises:
            DataError: if numbers can be read in two ways, and no part decides.
        """
        at = {
            at
            for i, at in enumerate(self.locate_columns(columns.names))
            if i not in columns.encoders and at != ABSENT_COLUMN
        }
        ambiguity_error = None
        parts = parts or chain([self._first_records], self._iter_record_chunks())
        for records in parts if self.dialect.decimal is None else ():
            cells = self._transpose_records(records)
            used = [cells[i] for i in at]
            others = [c for i, c in enumerate(cells) if i not in at]
            try:
                decimal = detect_decimal_sign(
                    used, others, self.dialect.separator, self.default_decimal
                )
            except AmbiguousDecimalError as error:
                ambiguity_error = ambiguity_error or self._make_decimal_error(records, *error.args)
                continue
            if decimal == "," and not self.has_decimal_commas:
                self._check_no_quality_flags(records, cells, sorted(at))
            # After an ambiguous part, a part with whole numbers only decides nothing.
            if decimal or not ambiguity_error:
                self.dialect = replace(self.dialect, decimal=decimal)
                return
        if ambiguity_error:
            raise ambiguity_error

    def parse_block(
        self, lines: Sequence[str], first: int, columns: TableColumns, texts: ColumnGroups
    ) -> CsvRowBlock:
        """Parse lines that begin at line number `first` into rows; see `read_blocks`."""
        positions = self.locate_columns(columns.names)
        text_columns = {*chain(*texts), *(positions[place] for place in columns.encoders)}
        text_columns.discard(ABSENT_COLUMN)
        numeric_columns = {*positions} - text_columns - {ABSENT_COLUMN}
        line_numbers: Sequence[int] = range(first, first + len(lines))
        records: list[CsvRecord] = []
        labels: dict[int, str] = {}
        if (cells := self._parse_with_numpy(lines, numeric_columns, text_columns)) is None:
            records = self._parse_rows(lines, first, numeric_columns, max(positions) + 1)
            labels = self._take_labels(records, numeric_columns)
            self.resolve_decimal_sign(columns, [records])
            line_numbers = [record.line for record in records]
            cells = self._transpose_records(records)
        self._next_row_line = line_numbers[-1] + 1 if line_numbers else self._next_row_line
        rows = np.empty((len(line_numbers), len(positions)), order="F")  # used column by column
        codes = np.zeros_like(rows)
        for place, column in enumerate(positions):
            if column == ABSENT_COLUMN:
                rows[:, place] = np.nan
            elif (words := columns.encoders.get(place)) is None:
                rows[:, place] = self._parse_numeric_column(cells[column], column, line_numbers)
                if self._missing_numbers:
                    codes[:, place] = self._find_listed_codes(rows[:, place], records, column)
                    rows[np.isin(rows[:, place], self._missing_numbers), place] = np.nan
            else:
                self._check_text(cells[column], line_numbers)
                rows[:, place] = np.fromiter(map(words.__getitem__, cells[column]), np.float64)
        group_texts = [join_text_columns([cells[i] for i in group], len(rows)) for group in texts]
        codes += columns.blank_missing_codes(rows)
        block = CsvRowBlock(self.path, line_numbers, rows, group_texts)
        finder = copy(self._total_finder)
        block = self._drop_totals(block, codes, columns)
        if kept := sorted(labels.keys() & block.lines):
            self._total_finder = finder  # the words are refused, and lines may be parsed again
            self._parse_numeric_column([labels[line] for line in kept], 0, kept)
        columns.report_codes(str(self), codes)
        return block

    def _find_listed_codes(self, values: Array, records: Sequence[CsvRecord], column: int) -> Array:
        """Return the numbers of `missing_values` in a column's values [n], and elsewhere 0.

        The careful parser has blanked them already, so they are taken from its `records`.
        """
        numbers = values.copy()
        for row, record in enumerate(records):
            if column < len(record.cells) and record.cells[column] in self._missing_texts:
                numbers[row] = parse_number(record.cells[column]) or 0
        return np.where(np.isin(numbers, self._missing_numbers), numbers, 0)

    def _take_labels(self, records: Sequence[CsvRecord], numbers: Set[int]) -> dict[int, str]:
        """Blank the words that stand for a first number, as in a total; return them by line."""
        labels = {}
        if 0 in numbers and self._settings.is_screened:
            for line, _, cells in records:
                is_label = cells[0] not in self._missing_texts and _is_label(cells[0])
                if is_label and any(map(is_data_cell, cells)):
                    labels[line] = cells[0]
                    cells[0] = ""
        return labels

    def _drop_totals(self, block: CsvRowBlock, codes: Array, columns: TableColumns) -> CsvRowBlock:
        """Return a block without its totals; see `TotalRowFinder.find_totals`."""
        if self._settings.long is not None:
            return block
        places = columns.list_screened_positions(self._settings)
        self._total_finder = self._total_finder or TotalRowFinder(len(places))
        numbers = np.array(block.lines, np.int64)
        is_total = self._total_finder.find_totals(block.rows[:, places], numbers, codes[:, places])
        if not is_total.any():
            return block
        self.has_totals = True
        place = self.source.describe_line(numbers[is_total][0])
        warn_once_per_folder(self.path, f"without the totals in {place}")
        texts = [[*compress(group, ~is_total)] for group in block.texts]
        return CsvRowBlock(self.path, numbers[~is_total].tolist(), block.rows[~is_total], texts)

    def _check_no_doubtful_total(self, columns: TableColumns) -> None:
        """Raise a DataError if one of the rows that were read may be a total."""
        if self._total_finder is None or (cell := self._total_finder.find_doubtful_cell()) is None:
            return
        line, index = cell
        name = columns.names[columns.list_screened_positions(self._settings)[index]]
        (column,) = self.locate_columns([name])
        raise RefusedDataError(
            f"{self.format_cell_location(line, column)}: {self.read_cell(line, column)} can be a "
            "reading, or the total of the other rows",
            f"Remove the line if it is a total. {format_real_values_hint(name)}",
        )

    def _try_parse_block(
        self, lines: Sequence[str], first: int, columns: TableColumns, texts: ColumnGroups
    ) -> CsvRowBlock | None:
        """Return the rows in lines; None if a line is damaged.

        After a failure, the file's state is as before, so that the lines can be parsed again.
        """
        position = self._next_row_line, [*self._trailing_notes]
        try:
            return self.parse_block(lines, first, columns, texts)
        except UnreadableTableError:
            self._next_row_line, self._trailing_notes = position
            return None

    def _find_torn_lines(self, columns: TableColumns) -> set[int]:
        if not isinstance(self.source, TextSource):  # other sources make their lines themselves
            return set()
        positions = self.locate_columns(columns.names)
        finder = TornLineFinder(
            self.dialect,
            self._count_needed_cells(max(positions) + 1),
            {at for place, at in enumerate(positions) if place not in columns.encoders},
            self._header_records,
            self._missing_texts,
        )
        chunks = (lines for _, lines in self._iter_line_chunks())
        return finder.find_lines(chain.from_iterable(chunks))

    def _count_needed_cells(self, used: int) -> int:
        """Return how many cells a row must have if the first `used` columns are read."""
        count = max(used, min(2, len(self.names)))
        if self.dialect.separator == " ":  # an empty cell would shift the others unnoticed
            return max(count, count_filled_cells(self.names))
        return count

    def _find_dialect(
        self, lines: Sequence[str], similar_file: CsvFile | None
    ) -> CsvDialect | None:
        """Return the dialect of the first lines, as far as the source does not state it."""
        settings = self._settings
        source = self.source
        wanted = (*(settings.target or ()), *(settings.features or ()))
        wanted = tuple(name for name in wanted if name not in (settings.optional or ()))
        if source.names is not None:
            names = tuple(map(normalize_nfc, source.names))
            return CsvDialect(source.separator or ",", names, 0, len(names))
        if known := similar_file and similar_file._reuse_dialect(lines):
            return known
        if source.separator is not None:
            return detect_header(lines, source.separator, wanted, settings.names or ())
        return detect_dialect(lines, settings.delimiter, wanted, settings.names or ())

    def _check_no_quality_flags(
        self, records: Sequence[CsvRecord], cells: Sequence[Sequence[str]], used: Sequence[int]
    ) -> None:
        """Raise a DataError if commas can precede flags of quality, and need not be decimal."""
        if not any(find_flagged_number(column, self.dialect.separator) for column in cells):
            return
        for column in used:
            for record, cell in zip(records, cells[column], strict=True):
                if (value := parse_number(cell, ",")) is not None and cell[-2:-1] == ",":
                    raise DataError(
                        f"{self.format_cell_location(record.line, column)}: {cell} can be "
                        f"{value}, or {cell[:-2]} with the quality flag {cell[-1]}, as NOAA writes",
                        f'If the comma is a decimal sign, set {CSV_KEY}.decimal: ",".\n'
                        "Otherwise give the flags a column of their own, or remove them.",
                    )

    def _are_words(self, cells: Sequence[str]) -> bool | None:
        """Return whether cells are words; (1) and 2- are numbers unless `brackets` is "codes"."""
        return is_word_column(cells) and (
            self._settings.brackets == "codes" or not are_numbers(cells)
        )

    def _take_sample(self, lines: Iterable[str]) -> list[str]:
        """Return the first lines; refuse too many columns before their cells are examined."""
        sample: list[str] = []
        characters = 0
        for line in islice(lines, DIALECT_SAMPLE_LINES):
            separators = max(map(line.count, ",;\t|")) if len(line) > MAX_COLUMNS else 0
            if separators > 2 * MAX_COLUMNS:  # some may be decimal commas, or stand in quotes
                self._check_width(separators + 1)
            sample.append(line)
            characters += len(line)
            if characters > SAMPLE_CHARS and len(sample) >= MIN_SAMPLE_LINES:
                break
        with suppress(csv.Error):  # `_find_dialect` reports it
            self._check_width(count_wide_columns(sample, MAX_COLUMNS))
        return sample

    def _check_width(self, columns: int) -> None:
        if columns > MAX_COLUMNS:
            raise UnreadableTableError(
                f"{self}: it has {columns:,} columns, and the limit is {MAX_COLUMNS:,}",
                "Write each sample into a line of its own, or save the table with numpy.savez.",
            )

    @cached_property
    def _word_columns_beyond_sample(self) -> dict[int, bool]:
        """For each column that is empty in the sample, whether it has words; read in one pass."""
        undecided = {
            at for at, cells in enumerate(self.sample_cells) if is_word_column(cells) is None
        }
        kinds: dict[int, bool] = {}
        for records in self._iter_record_chunks():
            cells = self._transpose_records(records)
            for column in undecided - kinds.keys():
                if (kind := self._are_words(cells[column])) is not None:
                    kinds[column] = kind
            if len(kinds) == len(undecided):
                break
        return kinds

    def _reuse_dialect(self, lines: Sequence[str]) -> CsvDialect | None:
        """Return this file's dialect if the lines of another file have the same header."""
        is_alike = (
            self.dialect.header_lines
            and self.dialect.get_header_signature(lines) == self._header_signature
        )
        return self.dialect if is_alike else None

    def _iter_line_chunks(self) -> Iterator[tuple[int, list[str]]]:
        """Yield (first line number, lines) below the header; chunks never end inside quotes."""
        with self.source.open_text() as stream:
            reader = LineReader(stream, self, UnreadableTableError)
            first = 1 + sum(1 for _ in islice(reader, self.dialect.header_lines))
            while lines := reader.read(READ_BLOCK_CHARS * max(1, len(self.names) // BLOCK_COLUMNS)):
                quotes = "".join(lines).count('"')
                while quotes % 2 and (more := next(iter(reader), "")):
                    lines.append(more)
                    quotes += more.count('"')
                yield first, [*lines]
                first += len(lines)

    def _iter_record_chunks(self) -> Iterator[list[CsvRecord]]:
        return (self._parse_full_records(lines, first) for first, lines in self._iter_line_chunks())

    def _parse_without_headers(self, lines: Sequence[str], first: int) -> list[CsvRecord]:
        """Parse lines into records, skipping the headers that concatenated files repeat."""
        try:
            records = [*parse_records(lines, self.dialect.separator, first)]
        except csv.Error:
            raise UnreadableTableError(
                f"{self}: a quote after line {first} is not closed"
            ) from None
        records = [record for record in records if record.cells not in self._header_records]
        if self.dialect.separator == " ":
            for record in records:
                if record.cells[len(self.names) :] == [""]:  # spaces at the end of the line
                    record.cells.pop()
        return records

    def _parse_full_records(self, lines: Sequence[str], first: int) -> list[CsvRecord]:
        """Return only the records that look like complete rows, for detecting types and signs."""
        return [
            record
            for record in self._parse_without_headers(lines, first)
            if len(record.cells) in self._widths
            and not self._is_note(record.cells)
            and not _is_comment(record.cells)
            and "\0" not in record.cells[0]  # torn; a later tear changes the number of cells
        ]

    def _is_note(self, cells: Sequence[str]) -> bool:
        """Return whether a record is a single text, perhaps padded with empty cells."""
        has_one_cell = count_filled_cells(cells) == 1
        return has_one_cell and count_filled_cells(self.names) > 1 and not is_data_cell(cells[0])

    def _transpose_records(self, records: Sequence[CsvRecord]) -> list[Sequence[str]]:
        """Return the cells of each column, with "" for the cells that `missing_values` names."""
        columns = zip_longest(self.names, *(record.cells for record in records), fillvalue="")
        return [self._blank_missing_values(cells[1:]) for cells in islice(columns, len(self.names))]

    def _blank_missing_values(self, cells: Sequence[str]) -> Sequence[str]:
        return [*map(self._missing_texts.get, cells, cells)] if self._missing_texts else cells

    def _check_text(self, cells: Sequence[str], lines: Sequence[int]) -> None:
        if _UNDECODED_BYTE_PATTERN.search("".join(cells)):
            line = next(
                at
                for at, cell in zip(lines, cells, strict=True)
                if _UNDECODED_BYTE_PATTERN.search(cell)
            )
            raise UnreadableTableError(
                f"{self}: it is not UTF-8 text in line {line}",
                "Save it as CSV in UTF-8, or convert it: iconv -f cp1252 -t utf-8 FILE > NEW_FILE\n"
                f"A topology can instead set {CSV_KEY}.encoding, such as cp1252 for Windows;\n"
                "`init` has no topology yet, and `predict` has only the key of its model's run.",
            )

    def _is_truncated_line(self, line: str, line_number: int, min_rows: int) -> bool:
        """Return whether a last line without a line break was cut off while it was written.

        Such a line has too few cells, or its last cell is only the beginning of what `min_rows` or
        more other rows have there. A number that may lack only decimals is kept, with a warning.
        """
        if line.endswith("\n"):
            return False
        records = self._parse_without_headers([line], line_number)
        if not records:
            return False
        cells = records[0].cells
        if len(cells) < min(self.dialect.width, count_filled_cells(self.names)):
            return any(map(is_data_cell, cells))
        column = len(cells) - 1
        cells_above = [
            record.cells[column] if column < len(record.cells) else ""
            for record in self._first_records
            if record.line < line_number
        ]
        shape = _mask_digits(cells[-1])
        shapes_above = [_mask_digits(cell) for cell in cells_above]
        if len(shapes_above) < min_rows or shape in shapes_above:
            return False
        if not any(other.startswith(shape) for other in shapes_above):
            return False
        size = abs(parse_number_any_decimal(cells[-1]) or 0)
        max_size = max(abs(parse_number_any_decimal(cell) or 0) for cell in cells_above)
        may_be_complete = shape.endswith("9") and 10 * size > max_size
        if may_be_complete:
            warn_once_per_folder(
                self.path,
                f"its last line, {line_number}, has no end: remove it if {cells[-1]} is cut off",
            )
        return not may_be_complete

    def _parse_with_numpy(
        self, lines: Sequence[str], numbers: Set[int], texts: Set[int]
    ) -> list[Any] | None:
        """Parse lines into columns quickly with NumPy; None if they need the careful parser."""
        separator = self.dialect.separator
        swap = _DECIMAL_SWAP_TABLES[self.dialect.decimal]
        text = "".join(lines)
        if (
            not numbers
            or self._trailing_notes
            or separator == " "
            or ord(separator) in swap
            or not text.strip()
        ):
            return None
        if '"' in text and (f'{separator} "' in text or text.count('"') % 2):
            return None
        width = self.dialect.width
        kinds = []
        for index in range(width):
            if index in numbers:
                kinds.append("f8")
            elif index in texts:
                kinds.append("O")
            else:  # one character is enough to see whether an unused column is empty
                kinds.append("U1")
        try:
            table = np.loadtxt(
                text.translate(swap).split("\n") if swap else lines,
                [(str(i), kind) for i, kind in enumerate(kinds)],
                delimiter=separator,
                quotechar='"',
                comments=None,
                ndmin=1,
            )
        except ValueError:
            return None
        columns: list[Any] = [table[str(i)] for i in range(width)]
        is_wider = any((column != "").any() for column in columns[len(self.names) :])
        if len(table) != len(lines) or max(numbers | texts) >= width or is_wider:
            return None
        for i in texts:
            cells = columns[i].tolist()
            if swap and (swapped := "\n".join(cells)) != (written := swapped.translate(swap)):
                cells = written.split("\n")
            columns[i] = self._blank_missing_values(
                [*map(str.strip, cells, repeat(INVISIBLE_CHARS))]
            )
        return columns

    def _parse_rows(
        self, lines: Sequence[str], first: int, numbers: Set[int], used: int
    ) -> list[CsvRecord]:
        """Return the records that are rows. Notes are left out as long as no row follows them.

        Args:
            lines: consecutive lines below the header.
            first: the line number of the first line.
            numbers: the columns that must have numbers.
            used: how many columns, from the first on, a row must have.
        """
        width = len(self.names)
        rows = list[CsvRecord]()
        for record in self._parse_without_headers(lines, first):
            line, end, cells = record
            if end > line + 1:
                self._check_quotes(lines[line - first : end - first], line, numbers)
            has_full_width = len(cells) in self._widths
            follows_empty_line = line > self._next_row_line
            if _is_comment(cells) or (cells[0].startswith("#") and not has_full_width):
                self._next_row_line = end
                continue
            note_signs = (
                self._is_note(cells),
                follows_empty_line,
                not has_full_width,
            )  # two of them make a note
            if sum(note_signs) > 1 and not is_data_cell(cells[0]):
                self._trailing_notes.append(record)
                continue
            # A row follows, so the supposed notes were damaged rows: they are checked like the
            # others.
            rows += [*self._trailing_notes, record]
            self._trailing_notes = []
            self._next_row_line = end
        min_cells = self._count_needed_cells(used)
        for line, _, cells in rows:
            if len(cells) < min_cells or (len(cells) > width and count_filled_cells(cells) > width):
                raise UnreadableTableError(
                    f"{self}, line {line}: it has {format_count(len(cells), 'cell')}, "
                    f"but there are {width} columns",
                    "Replace decimal commas by points, put cells in quotes, or name all columns."
                    if len(cells) > width
                    else f"Repair it, or set {CSV_KEY}.features or delimiter.",
                )
        return rows

    def _check_quotes(self, lines: Sequence[str], line: int, numbers: Set[int]) -> None:
        """Refuse a multi-line record that results from a stray quote and has swallowed rows."""
        rows = [text.replace('"', "").strip().split(self.dialect.separator) for text in lines[:2]]
        are_rows = all(
            len(row) == len(self.names) > 1 and all(is_data_cell(row[i]) for i in numbers)
            for row in rows
        )
        if are_rows or "".join(lines).count('"') % 2:
            raise UnreadableTableError(
                f"{self}, line {line}: a quote is not closed",
                'Write a cell with a quote in it as "5"" pipe".',
            )

    def _parse_numeric_column(self, cells: Any, column: int, lines: Sequence[int]) -> Array:
        """Return a column's cells as numbers; raise an error that names the first bad cell."""
        decimal = self.dialect.decimal or "."
        values = cells if isinstance(cells, np.ndarray) else parse_numbers(cells, decimal)
        if values is not None:
            if values is not cells and (values < 0).any() and has_accounting_sign(cells):
                warn_once_per_folder(
                    self.path, "numbers such as (3.5) and 3.5- are read as negative"
                )
            return values
        row = [parse_number(cell, decimal) for cell in cells].index(None)
        line = lines[row]
        cell = cells[row]
        self._check_text([cell], [line])
        has_other_sign = parse_number(cell, OTHER_DECIMAL_SIGN[decimal]) is not None
        if has_other_sign and self.source.decimal:
            hint = "The cell is a text. Store it as a number, or write it with a decimal point."
        elif has_other_sign:
            hint = f"Other numbers of this file have another decimal sign: see {CSV_KEY}.decimal."
        elif column in find_column_positions(
            self._settings.target or (), self.names
        ) and self.has_words(column):
            hint = "For a target of words, use task: classification."
        else:
            hint = (
                f"Remove such rows, or select the columns with {CSV_KEY}.features.\n"
                "A column of words belongs into `categories`, and a sign for no value into "
                "`missing_values`."
            )
        raise UnreadableTableError(
            f"{self.format_cell_location(line, column)}: {cell!r} is not a number", hint
        )

    def _make_decimal_error(
        self, records: Sequence[CsvRecord], cell: str, other: str = ""
    ) -> DataError:
        """Return the error for a cell with two readings, or another decimal sign than `other`."""
        line, _, cells = next(record for record in records if cell in record.cells)
        if other:
            problem = f"has another decimal sign than {other}"
        else:
            problem = f"can be {parse_number(cell, '.')} or {parse_number(cell, ',')}"
        return DataError(
            f"{self.format_cell_location(line, cells.index(cell))}: {cell} {problem}",
            f'Set {CSV_KEY}.decimal: "." or ",", which is the decimal sign.',
        )


def rename_columns(header: Sequence[str], settings: Csv) -> list[str]:
    """Return column names as `settings.columns` renames them, unless the new name exists."""
    names = list(header)
    for renames in (settings.columns or {}).values():
        for old_name, new_name in renames.items():
            old_position = find_column_positions([old_name], names)[0]
            new_position = find_column_positions([new_name], names)[0]
            if old_position != ABSENT_COLUMN and new_position == ABSENT_COLUMN:
                names[old_position] = new_name
    return names


def _mask_digits(cell: str) -> str:
    """Return the shape of a cell: 9 for every digit, and no minus sign."""
    return re.sub(r"\d", "9", cell).lstrip("-")


def _ends_in_label(records: Sequence[CsvRecord]) -> bool:
    """Return whether the last record begins with a word of its own, below numbers or dates."""
    if len(records) < 2 or not _is_label(word := records[-1].cells[0]):
        return False
    is_new = all(record.cells[0] != word for record in records[:-1])
    return is_new and is_word_column([records[0].cells[0]]) is False


def _is_label(cell: str) -> bool:
    """Return whether a cell has a word, which is neither a number, a time nor a missing value."""
    return cell[:1].isalpha() and not are_numbers([cell]) and bool(is_word_column([cell]))


def _is_comment(cells: Sequence[str]) -> bool:
    """Return whether a record has no numbers, and a `#` that is no part of a cell, as in #1."""
    return cells[0][:2] in ("#", "# ") and not any(map(is_data_cell, cells))


def read_skipping_unreadable[T](
    files: Sequence[Any], read: Callable[[Any], T], unreadable: dict[str, str]
) -> list[T]:
    """Return `read(file)` for each readable file; record path -> reason in `unreadable`.

    Raises:
        DataError: if no file is readable.
    """
    results = []
    errors = []
    for file in files:
        try:
            with report_memory_error(file):
                results.append(read(file))
        except UnreadableTableError as error:
            errors.append(error)
            reason = error.message.removeprefix(str(file)).lstrip(":, ")
            unreadable[str(file)] = f"{reason}. {error.hint or ''}".strip(" .")
    if not results:
        raise DataError(errors[0].message, errors[0].hint)
    return results


def collect_sample_cells(files: Iterable[CsvFile], name: str) -> list[str]:
    """Return the sampled first cells of a named column, from all files that have the column."""
    found = ((file, file.index.place(name)) for file in files)
    return [cell for file, at in found if at != ABSENT_COLUMN for cell in file.sample_cells[at]]


def is_word_column_in_files(files: Iterable[CsvFile], name: str) -> bool | None:
    """Return whether a column has words in every file where it has values; None if always empty."""
    found = ((file, file.index.place(name)) for file in files)
    kinds = {file.has_words(at) for file, at in found if at != ABSENT_COLUMN} - {None}
    return all(kinds) if kinds else None


def share_decimal_sign(files: Sequence[CsvFile], names: Sequence[str]) -> None:
    """Set each file's `default_decimal` from the named columns of all files with its separator.

    The default decides in a file whose own numbers are ambiguous, such as 1.234.
    """
    for separator in {file.dialect.separator for file in files} if len(files) > 1 else ():
        alike = [file for file in files if file.dialect.separator == separator]
        with suppress(AmbiguousDecimalError):
            usual = detect_decimal_sign(
                [collect_sample_cells(alike, name) for name in names], [], separator, None
            )
            for file in alike:
                file.default_decimal = usual
