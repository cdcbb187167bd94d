"""Converts the columns of a table (a file, a DataFrame or a dict) to rows of numbers.

In such rows, a category is represented by its index among the categories of its column, and a
missing value by NaN. The model gets a one-hot column for each category, named `COLUMN=WORD`. Free
texts are indexed like categories, and `data.encoder` turns them into features.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from datetime import timedelta
from decimal import Decimal
from numbers import Real
from typing import Any, override

import numpy as np

from hierfl.config.data_section import Csv
from hierfl.datastats.facts import Facts
from hierfl.datastats.name_matching import (
    ABSENT_COLUMN,
    is_missing_value,
    match_column_names,
    normalize_class_name,
)
from hierfl.errors import DataError
from hierfl.findings import Finding
from hierfl.migrate.pickles import add_dataclass_fields
from hierfl.numerics.buffers import Array
from hierfl.quoting import escape_unprintable
from hierfl.tables.cells import (
    is_missing,
    is_number_or_time,
    parse_category,
    parse_class_label,
    parse_number,
)
from hierfl.tables.fault_codes import (
    MISSING_CODES,
    find_missing_codes,
    format_cell,
    list_missing_numbers,
    list_missing_texts,
)

log = logging.getLogger(__name__)

MAX_INFERRED_CATEGORIES = 100
"""The maximum number of distinct words in a column that is inferred to be categorical."""


class CategoryEncoder(dict[str | None, float]):
    """Maps a cell's text to the index of its category, in order of appearance; NaN if missing.

    Args:
        parse_cell: returns the category in a cell; None if the value is missing.
        known: the categories that get the first indices.

    Attributes:
        names: the categories, by index.
    """

    def __init__(
        self, parse_cell: Callable[[str], str | None] = parse_category, known: Sequence[str] = ()
    ) -> None:
        super().__init__([(None, np.nan), *((name, i) for i, name in enumerate(known))])
        self.names = [*known]
        self._parse_cell = parse_cell
        self._index_by_key = {normalize_class_name(name): i for i, name in enumerate(known)}

    def __missing__(self, cell: str) -> float:
        self[cell] = np.nan
        if (name := self._parse_cell(cell)) is not None:
            index = self._index_by_key.setdefault(normalize_class_name(name), len(self.names))
            self[cell] = index
            if index == len(self.names):
                self.names.append(name)
            else:
                # Of several spellings the smallest is kept, whatever the order of the rows.
                self.names[index] = min(name, self.names[index])
        return self[cell]

    def encode_cells(self, cells: Iterable[Any]) -> Array:
        """Return the category index of each cell, of any type, float64 [n]; NaN if missing."""
        return np.array(
            [self[None if is_missing_value(cell) else str(cell)] for cell in cells], np.float64
        )

    def sort_and_renumber(self, parts: Sequence[Array]) -> list[str]:
        """Return the categories used in index arrays, sorted; renumber the arrays in place."""
        used = {int(index) for part in parts for index in np.unique(part[~np.isnan(part)])}
        order = sorted(used, key=self.names.__getitem__)
        new_numbers = np.zeros(len(self.names))
        new_numbers[order] = range(len(order))
        for part in parts:
            known = ~np.isnan(part)
            part[known] = new_numbers[part[known].astype(np.int64)]
        return [self.names[place] for place in order]


class TextIndexer(CategoryEncoder):
    """Maps a cell's free text to an index, without normalizing it; NaN if the cell is empty."""

    @override
    def __missing__(self, cell: str) -> float:
        self[cell] = len(self.names) if cell.strip() else np.nan
        self.names.append(cell.strip())
        return self[cell]

    def decode_texts(self, numbers: Array) -> list[str]:
        """Return the text for each index; "" for NaN."""
        return ["" if np.isnan(index) else self.names[int(index)] for index in numbers.tolist()]


@dataclass(frozen=True)
class TableColumns:
    """The columns to read from a table, and how their cells are converted to numbers.

    Attributes:
        names: the column names.
        encoders: the encoder of each category or text column, by position; other columns are
            numeric.
        lowest_readings: about the lowest value that a model has learnt, by position. Far below it,
            a code such as -999 is a missing value.
        reported_codes: the columns and codes that `report_codes` has warned about.
    """

    names: Sequence[str]
    encoders: Mapping[int, CategoryEncoder]
    lowest_readings: Mapping[int, float] = field(default_factory=dict)
    reported_codes: set[tuple[str, float]] = field(default_factory=set, compare=False)

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        add_dataclass_fields(self)

    @classmethod
    def from_facts(cls, facts: Facts, settings: Csv | None = None) -> TableColumns:
        """Return the columns that a model was trained on; new categories get later indices.

        With the `settings` of the model's reader, fault codes are missing values as in training.
        """
        last = [*(CategoryEncoder(known=words) for words in facts.categories.values())]
        last += [TextIndexer() for _ in facts.texts]
        columns = cls(facts.sources, dict(enumerate(last, len(facts.sources) - len(last))))
        if settings is None:
            return columns
        lowest = _estimate_lowest_readings(facts)
        places = columns.list_screened_positions(settings)
        return replace(
            columns, lowest_readings={at: lowest.get(columns.names[at], 0.0) for at in places}
        )

    def list_screened_positions(self, settings: Csv) -> list[int]:
        """Return the positions of the numeric columns that can have totals or fault codes."""
        if not settings.is_screened:
            return []
        distinct = [*dict.fromkeys(self.names)]  # a forecast's target is a feature too
        places = match_column_names(settings.real_values or (), distinct)
        real = {distinct[place] for place in places if place != ABSENT_COLUMN}
        return [
            place
            for place, name in enumerate(self.names)
            if name not in real and place not in self.encoders
        ]

    def blank_missing_codes(self, rows: Array) -> Array:
        """Replace the codes in rows [n, f] by NaN that are far below the `lowest_readings`.

        Returns:
            The codes that were replaced, and elsewhere 0, [n, f].
        """
        codes = np.zeros_like(rows)
        for place in np.flatnonzero((rows <= max(MISSING_CODES)).any(0)).tolist():
            if place in self.lowest_readings:
                is_code = find_missing_codes(rows[:, place], self.lowest_readings[place])
                codes[is_code, place] = rows[is_code, place]
                rows[is_code, place] = np.nan
        return codes

    def report_codes(self, source: str, codes: Array) -> None:
        """Warn once of each code in a model's new rows; `codes` [n, f] is 0 for other cells."""
        for place in self.lowest_readings.keys() & np.flatnonzero(codes.any(0)).tolist():
            name = self.names[place]
            for code in np.unique(codes[:, place]).tolist():
                if code and (name, code) not in self.reported_codes:
                    self.reported_codes.add((name, code))
                    problem = f"{code:.15g} in column {name!r} is taken for a missing value"
                    remedy = (
                        "If it is a reading, train with the column in data.dataset.csv.real_values,"
                        " and without the number in missing_values"
                    )
                    log.warning(
                        "%s", Finding("fault-code", problem, remedy, escape_unprintable(source))
                    )

    def convert_rows(self, rows: Array, source: TableColumns) -> Array:
        """Convert rows [n, f] from the columns and category indices of `source` to this table's."""
        if source is self:
            return rows
        places = [source.names.index(name) for name in self.names]
        rows = rows[:, places]
        for place, words in self.encoders.items():
            names = source.encoders[places[place]].names
            cells = (None if np.isnan(index) else names[int(index)] for index in rows[:, place])
            rows[:, place] = [words[cell] for cell in cells]
        return rows

    def split_off_texts(self, rows: Array) -> tuple[TableColumns, Array, dict[str, list[str]]]:
        """Split rows [n, f] into the non-text columns, their values, and the texts by column."""
        texts = {
            self.names[place]: words.decode_texts(rows[:, place])
            for place, words in self.encoders.items()
            if isinstance(words, TextIndexer)
        }
        other_positions = [place for place, name in enumerate(self.names) if name not in texts]
        words = {
            at: self.encoders[place]
            for at, place in enumerate(other_positions)
            if place in self.encoders
        }
        others = TableColumns([self.names[place] for place in other_positions], words)
        return others, rows[:, other_positions] if texts else rows, texts

    def encode_rows(self, cells: Sequence[Any], settings: Csv | None = None) -> Array:
        """Return the rows of a table in memory, float64 [n, f], from the cells of each column.

        With the `settings` of a model's reader, its `missing_values` are missing, as in a file.

        Raises:
            DataError: if a cell is no number, or the columns differ in their lengths.
        """
        texts = {*list_missing_texts(settings)} if settings else set()
        listed = list_missing_numbers(settings) if settings else []
        words = {text for text in texts if parse_number(text) not in listed}
        columns = [
            self.encoders[place].encode_cells(_blank_cells(column, texts))
            if place in self.encoders
            else _parse_numeric_column(name, column, words, [*listed, *MISSING_CODES])
            for place, (name, column) in enumerate(zip(self.names, cells, strict=True))
        ]
        if len({column.shape for column in columns}) > 1:
            raise DataError("the columns must have equally many rows")
        rows = np.stack(columns, 1)
        is_listed = np.isin(rows, listed)
        is_listed[:, [*self.encoders]] = False
        codes = np.where(is_listed, rows, 0)
        rows[is_listed] = np.nan
        self.report_codes("the data", codes + self.blank_missing_codes(rows))
        return rows

    def sort_categories(self, tables: Sequence[Array]) -> dict[str, tuple[str, ...]]:
        """Return each category column's sorted categories; renumber the rows [n, f] in place."""
        return {
            self.names[place]: tuple(words.sort_and_renumber([rows[:, place] for rows in tables]))
            for place, words in self.encoders.items()
            if not isinstance(words, TextIndexer)
        }

    def count_categories(self, categories: Mapping[str, Sequence[str]]) -> list[int | None]:
        """Return the number of categories of each column; None for a numeric column."""
        return [len(categories[name]) if name in categories else None for name in self.names]

    def list_feature_names(self, categories: Mapping[str, Sequence[str]]) -> tuple[str, ...]:
        """Return the names of the feature columns after `one_hot_encode`."""
        feature_names: list[str] = []
        for name in self.names:
            feature_names += (
                [f"{name}={word}" for word in categories[name]] if name in categories else [name]
            )
        return tuple(feature_names)


def _estimate_lowest_readings(facts: Facts) -> dict[str, float]:
    """Return the lower end of each column's usual values, as far as a summary shows it."""
    lowest: dict[str, float] = {}
    if facts.inputs is not None:
        # More deviations would make a skewed column of positive numbers look negative.
        ends = np.subtract(facts.inputs.mean, facts.inputs.deviation() / 2)
        lowest.update(zip(facts.columns, ends.tolist(), strict=False))
    if facts.profile is not None:
        lowest.update((name, usual.low) for name, usual in facts.profile.ranges.items())
    return lowest


def one_hot_encode(values: Array, counts: Sequence[int | None]) -> Array:
    """Replace each category column by one 0/1 column per category; all 0 for a missing value.

    Args:
        values: [n, f], with indices for categories.
        counts: the result of `TableColumns.count_categories`.

    >>> one_hot_encode(np.array([[21.5, 1], [22.5, np.nan]]), [None, 2]).tolist()
    [[21.5, 0.0, 1.0], [22.5, 0.0, 0.0]]
    """
    if all(count is None for count in counts):
        return values
    columns = [
        column if count is None else (column == np.arange(count)).astype(values.dtype)
        for column, count in zip(np.split(values, len(counts), 1), counts, strict=True)
    ]
    return np.concatenate(columns, 1)


def encode_class_labels(targets: Sequence[Array]) -> tuple[list[Array], list[str]]:
    """Convert arrays of class names to indices, int64 [n] each; also return the sorted names.

    Raises:
        DataError: if a sample has no class.
    """
    encoder = CategoryEncoder(parse_class_label)
    numbers = [encoder.encode_cells(part.tolist()) for part in targets]
    for part, encoded in zip(targets, numbers, strict=True):
        if np.isnan(encoded).any():
            sample = int(np.isnan(encoded).argmax())
            raise DataError(
                f"the target of sample {sample} is {part.tolist()[sample]!r}, not a class",
                "Leave out samples without a class.",
            )
    names = encoder.sort_and_renumber(numbers)
    return [encoded.astype(np.int64) for encoded in numbers], names


def convert_durations(cells: Any) -> Any:
    """Return a cell or a column in memory with durations in seconds, as files are read.

    >>> convert_durations(np.array([1500], "timedelta64[ms]")).tolist()
    [1.5]
    >>> convert_durations([timedelta(minutes=1), None, "wet"])
    [60.0, None, 'wet']
    """
    kind = getattr(getattr(cells, "dtype", None), "kind", None)
    if kind == "m":
        return cells / np.timedelta64(1, "s")
    if isinstance(cells, timedelta):
        return cells.total_seconds()
    is_column = kind == "O" or isinstance(cells, list | tuple)
    if is_column and any(isinstance(cell, timedelta | np.timedelta64) for cell in cells):
        return [*map(convert_durations, cells)]
    return cells


def _blank_cells(cells: Sequence[Any], texts: Set[str]) -> Sequence[Any]:
    """Return a column with None for the cells that a file would have as one of the `texts`."""
    if not texts:
        return cells
    return [None if format_cell(cell).strip() in texts else cell for cell in cells]


def _parse_numeric_column(
    name: str, cells: Sequence[Any], missing_words: Set[str], codes: Sequence[float]
) -> Array:
    """Return the numbers in a column, float64 [n], with `codes` such as -999.9 exact."""
    values = np.asarray(cells)
    if values.dtype.kind in "biuf":
        numbers = values.astype(np.float64)
        if values.dtype == np.float32:
            for code in codes:
                numbers[values == np.float32(code)] = code
        return numbers
    cells = _blank_cells(cells, missing_words)
    parsed: list[Any] = []
    for cell in cells:
        if is_missing_value(cell):
            parsed.append(np.nan)
        elif isinstance(cell, str):
            parsed.append(parse_number(cell))
        else:
            parsed.append(cell)
    for cell, value in zip(cells, parsed, strict=True):
        is_number = isinstance(value, Real | Decimal | np.bool_)
        if not is_number or (isinstance(cell, str) and "," in cell):
            raise DataError(
                f"column {name!r}: {cell!r} is not a number",
                "Texts need a decimal point; pandas.read_csv makes numbers with decimal=','.",
            )
    return np.array(parsed, np.float64)


def get_column_names(table: object) -> tuple[str, ...]:
    """Return the column names of a pandas or polars table, or of a structured array.

    The result is () if the table has no names, or if they are not distinct strings.
    """
    if isinstance(table, np.ndarray):
        return table.dtype.names or ()
    names = tuple(getattr(table, "columns", ())) if hasattr(table, "to_numpy") else ()
    are_names = all(isinstance(name, str) for name in names) and len({*names}) == len(names)
    return names if are_names else ()


def are_plausible_categories(words: Sequence[str], rows: int) -> bool:
    """Return whether a column's distinct words are few enough to be categories, not free text.

    Categories are sent to all nodes, so personal names or notes must not be mistaken for them.
    """
    return len(words) <= min(MAX_INFERRED_CATEGORIES, max(10, rows // 2))


def is_text_column(cells: Iterable[str]) -> bool:
    """Return whether most cells that are not missing have no number or time; a note may be "42".

    >>> is_text_column(["pump is loud", "42", "", "ok"]), is_text_column(["21.5", "error", "22"])
    (True, False)
    """
    values = [is_number_or_time(cell) for cell in cells if not is_missing(cell, in_numbers=True)]
    return 2 * sum(values) < len(values)


def exceeds_float32_precision(low: Array, high: Array) -> bool:
    """Return whether float32 is too coarse for the differences between a column's values.

    Seconds since 1970 would be rounded to 128. Such values are standardized in float64.

    Args:
        low: the minimum of each column, float64 [f].
        high: the maximum of each column.
    """
    with np.errstate(invalid="ignore", over="ignore"):
        largest = np.maximum(np.abs(low), np.abs(high)).astype(np.float32)
        step = np.spacing(largest)
        value_range = high - low
    return bool(((step > 1) | ((value_range > 0) & (step > value_range / 4096))).any())


def check_target_precision(what: str, low: float, high: float) -> None:
    """Raise a DataError if float32 cannot resolve targets from `low` to `high`, like timestamps."""
    if 0 < high - low < 256 * np.spacing(np.float32(max(-low, high))):
        raise DataError(
            f"{what}, from {low:.15g} to {high:.15g}, are too large for their differences",
            "Subtract a constant from them, such as their minimum.",
        )
