"""Converts DataFrames and class names that the user's code returns to numeric samples."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch

from hierfl.datastats.name_matching import deduplicate_class_names, is_missing_value
from hierfl.errors import DataError, RefusedDataError
from hierfl.learning.data.samples import (
    TEXT_ENCODER_HINT,
    Batch,
    TableSamples,
    TextSamples,
    as_tensor,
)
from hierfl.learning.data.types import Data
from hierfl.numerics.buffers import Array
from hierfl.tables.cells import is_number_or_time, normalize_class_name
from hierfl.tables.columns import (
    CategoryEncoder,
    TableColumns,
    TextIndexer,
    are_plausible_categories,
    encode_class_labels,
    exceeds_float32_precision,
    get_column_names,
    is_text_column,
)
from hierfl.tables.identifiers import describe_identifying_words


def convert_dataframes(data: Data, has_text_encoder: bool = False) -> Data:
    """Return the data with column names recorded, and categories and class names as numbers.

    Supported tables are pandas and polars DataFrames and NumPy's structured arrays. Their columns
    are matched by name between nodes. Numeric tables and arrays for which float32 is precise enough
    are not converted.

    Args:
        data: the data that the user's code returned.
        has_text_encoder: whether string columns hold free text, unless their dtype is categorical.

    Raises:
        DataError: if a column is neither numeric nor categorical, or if the target is also a
            feature.
    """
    for split in (data.train, data.test):
        _check_target_not_in_features(split)
    data = _encode_class_names(data)
    splits = [split for split in (data.train, data.test) if split is not None]
    tables = [split[0] if isinstance(split, tuple | list) and split else split for split in splits]
    names = get_column_names(tables[0]) if tables else ()
    if all(
        _needs_no_conversion(table) and get_column_names(table) in ((), names) for table in tables
    ):
        return replace(data, columns=data.columns or names)
    encoders = (
        _choose_column_encoder(name, [table[name] for table in tables], has_text_encoder)
        for name in names
    )
    columns = TableColumns(
        names, {i: words for i, words in enumerate(encoders) if words is not None}
    )
    inputs = [
        columns.encode_rows([_column_to_array(table[name]) for name in names])
        if names
        else _to_float_array(table)
        for table in tables
    ]
    if len(data.columns) == inputs[0].shape[1]:
        columns = replace(columns, names=data.columns)
    categories = columns.sort_categories(inputs)
    if not any(map(_needs_float64, inputs)):
        inputs = [array.astype(np.float32) for array in inputs]
    (train, features), *test = (
        make_table_samples(
            columns, categories, array, as_tensor(split[1]) if _has_targets(split) else None
        )
        for array, split in zip(inputs, splits, strict=True)
    )
    data = replace(data, columns=features, categories=categories)
    return replace(data, train=train, test=test[0][0] if test else None)


def make_table_samples(
    columns: TableColumns,
    categories: Mapping[str, Sequence[str]],
    rows: Array,
    targets: torch.Tensor | None,
) -> tuple[TableSamples | TextSamples, tuple[str, ...]]:
    """Return the samples of an encoded table, and the names of its non-text features.

    Args:
        columns: the table's columns; empty if they have no names.
        categories: the result of `TableColumns.sort_categories`.
        rows: the encoded cells, [n, f].
        targets: the target of each row, [n, ...], or None.
    """
    other_columns, rows, texts = columns.split_off_texts(rows)
    inputs = torch.from_numpy(rows)
    counts = other_columns.count_categories(categories)
    feature_names = other_columns.list_feature_names(categories)
    if not texts:
        return TableSamples(inputs, targets, counts), feature_names
    table = TableSamples(inputs, None, counts) if counts else None
    return TextSamples([*texts.values()], targets, tuple(texts), table), feature_names


def _choose_column_encoder(name: str, parts: Sequence[Any], texts: bool) -> CategoryEncoder | None:
    """Return the encoder that turns a column's cells into indices; None for a numeric column.

    Args:
        name: the column's name.
        parts: the column in each split.
        texts: whether a text encoder is configured, so that free text is allowed.

    Raises:
        DataError: if the column has times, too many distinct strings, or numbers stored as strings.
            Numbers in strings are ambiguous: they may be numbers or, like postcodes, categories.
    """
    if any(map(_is_categorical_dtype, parts)):
        return CategoryEncoder(normalize_class_name)
    arrays = [values for values in map(_column_to_array, parts) if values.dtype.kind not in "biuf"]
    if other := [values.dtype for values in arrays if values.dtype.kind not in "OUT"]:
        raise DataError(
            f"column {name!r} has neither numbers nor words, but {other[0]}",
            "Convert it to numbers, such as the hour of a time.",
        )
    if not (cells := [cell for values in arrays for cell in _get_text_cells(values)]):
        return None
    if texts and is_text_column(cells):
        return TextIndexer()
    if example := next(filter(is_number_or_time, dict.fromkeys(cells)), None):
        raise DataError(
            f"column {name!r} has numbers or times as texts, such as {example!r}",
            "Convert them to numbers (pandas.to_numeric), or to categories: astype('category').",
        )
    if not are_plausible_categories(
        words := deduplicate_class_names(map(normalize_class_name, {*cells})), sum(map(len, arrays))
    ):
        raise DataError(
            f"column {name!r} has {len(words)} different texts, which are no categories",
            f"Leave it out, or convert it to numbers. {TEXT_ENCODER_HINT}",
        )
    _check_anonymous(name, cells)
    return CategoryEncoder(normalize_class_name)


def _check_anonymous(name: str, cells: Sequence[str], is_target: bool = False) -> None:
    """Raise a DataError if the words of a column identify people or rows."""
    if content := describe_identifying_words(name, Counter(cells), is_target):
        raise RefusedDataError(
            f"column {name!r} has {content}, which would be sent to all nodes",
            "Leave it out. If all nodes may know its words, convert it: astype('category').",
        )


def _get_text_cells(values: Any) -> list[str]:
    """Return a column's non-missing cells if all are strings; otherwise an empty list."""
    if not isinstance(values, np.ndarray) or values.ndim != 1 or values.dtype.kind not in "OUT":
        return []
    cells = [cell for cell in values.tolist() if not is_missing_value(cell)]
    return cells if all(isinstance(cell, str) for cell in cells) else []


def _check_target_not_in_features(split: Any) -> None:
    """Refuse a table that still has the column with the targets, as in `table, table["state"]`."""
    if not isinstance(split, tuple) or len(split) < 2:
        return
    name = getattr(split[1], "name", None)
    if name in get_column_names(split[0]) and np.array_equal(
        split[0][name].to_numpy(), split[1].to_numpy()
    ):
        raise DataError(
            f"the column {name!r} is the target and a feature: a model would be given its answer",
            f"Remove it from the inputs: table.drop(columns={name!r}).",
        )


def _to_float_array(table: Any) -> Array:
    try:
        return np.asarray(table, np.float64)
    except (TypeError, ValueError) as error:
        raise DataError(
            f"the inputs are not numbers: {error}",
            "Columns of words need names, as in a DataFrame. Sequences need one length.",
        ) from None


def _has_targets(split: Batch) -> bool:
    return isinstance(split, tuple | list) and len(split) > 1


def _needs_no_conversion(table: Any) -> bool:
    """Return whether inputs are not a table, or a numeric table for which float32 suffices."""
    if not isinstance(table, np.ndarray):
        if not get_column_names(table):
            return True
        if any(_is_categorical_dtype(table[name]) for name in get_column_names(table)):
            return False
        table = table.to_numpy()
    elif table.ndim == 1 and isinstance(next(iter(table), None), str):
        return True  # texts
    return table.dtype.kind in "biuf" and not _needs_float64(table)


def _needs_float64(table: Array) -> bool:
    if table.ndim != 2 or table.dtype != np.float64 or not table.size:
        return False
    return exceeds_float32_precision(np.fmin.reduce(table), np.fmax.reduce(table))


def _is_categorical_dtype(column: Any) -> bool:
    """Return whether a column has a categorical or enum dtype of pandas or polars."""
    return str(getattr(column, "dtype", "")).lower().startswith(("categor", "enum"))


def _encode_class_names(data: Data) -> Data:
    """Return data with numbers in place of the names of classes, as in `table["species"]`."""
    splits = [data.train, data.test]
    named_splits = [
        i
        for i, split in enumerate(splits)
        if _has_targets(split) and _get_text_cells(_column_to_array(split[1]))
    ]
    if not named_splits:
        return data
    targets = [splits[index][1] for index in named_splits]
    name = getattr(targets[0], "name", None)
    if isinstance(name, str) and not any(map(_is_categorical_dtype, targets)):
        cells = [cell for part in targets for cell in _get_text_cells(_column_to_array(part))]
        _check_anonymous(name, cells, is_target=True)
    numbers, labels = encode_class_labels([*map(_column_to_array, targets)])
    for index, class_numbers in zip(named_splits, numbers, strict=True):
        splits[index] = (splits[index][0], class_numbers, *splits[index][2:])
    return replace(data, train=splits[0], test=splits[1], labels=labels)


def _column_to_array(column: Any) -> Any:
    """Return a column as an array, [n] for a table of one column, such as `table[["state"]]`."""
    if isinstance(column, list) and column and isinstance(column[0], str):
        return np.array(column, object)
    values = column.to_numpy() if hasattr(column, "to_numpy") else column
    return values[:, 0] if np.shape(values)[1:] == (1,) and hasattr(column, "columns") else values
