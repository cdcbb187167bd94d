"""Negative numbers as accountants write them, and `NA` as a word or as no value."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from hierfl.config.data_section import Csv
from hierfl.errors import DataError
from hierfl.learning.data.readers.csv_table import read_csv
from hierfl.learning.data.samples import as_samples
from hierfl.learning.data.types import Data


def read(folder: Path, cells: list[str], separator: str = ",", **keys: Any) -> Data:
    rows = "".join(f"{cell}{separator}{i}\n" for i, cell in enumerate(cells))
    (folder / "rows.csv").write_text(f"x{separator}y\n{rows}")
    return read_csv(Csv(**keys), folder, "classes")


def first_column(data: Data) -> list[float]:
    return as_samples(data.train).get_batch(slice(None))[:, 0].tolist()


@pytest.mark.some(2)
@pytest.mark.parametrize(
    ("cells", "separator", "values"),
    [
        (["(3.5)", "2.25", "1.5-"], ",", [-3.5, 2.25, -1.5]),
        (["(3)", "12", "(40)"], ",", [-3, 12, -40]),
        (["3-", "12-", "7-"], ",", [-3, -12, -7]),
        (['"(1,234.5)"', "8.5", "9"], ",", [-1234.5, 8.5, 9]),
        (["(1.234,5)", "7,25-", "9"], ";", [-1234.5, -7.25, 9]),
        (["(0.5)"] * 600 + ["2"], ",", [-0.5] * 600 + [2]),
    ],
)
def test_brackets_and_a_trailing_minus_are_negative(
    cells: list[str],
    separator: str,
    values: list[float],
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    assert first_column(read(tmp_path, cells, separator)) == values
    assert caplog.text.count("are read as negative") == 1


@pytest.mark.parametrize("cells", [["(0.5)", "(0.25)"], ["(5)", "(25)"]])
def test_a_column_with_only_brackets_needs_a_setting(cells: list[str], tmp_path: Path) -> None:
    with pytest.raises(DataError, match="all numbers of column x are in brackets") as caught:
        read(tmp_path, cells)
    assert "csv.brackets: negative" in caught.value.hint
    negative = [-float(cell.strip("()")) for cell in cells]
    assert first_column(read(tmp_path, cells, brackets="negative")) == negative


def test_words_that_look_like_negative_numbers_stay_words(tmp_path: Path) -> None:
    assert read(tmp_path, ["5-", "6-10", "65+"]).categories == {"x": ("5-", "6-10", "65+")}
    assert read(tmp_path, ["(1)", "(2)"], brackets="codes").categories == {"x": ("(1)", "(2)")}


@pytest.mark.parametrize(
    ("na", "cells", "words"),
    [
        (None, ["CA", "NA", "TX"], ("CA", "NA", "TX")),
        ("missing", ["CA", "NA", "TX"], ("CA", "TX")),
        ("missing", ["Ca", "Na", "K"], ("Ca", "K")),
        (None, ["dry", "NA", "wet"], ("dry", "wet")),
        ("word", ["dry", "NA", "wet"], ("NA", "dry", "wet")),
    ],
)
def test_a_setting_decides_the_meaning_of_na(
    na: str | None, cells: list[str], words: tuple[str, ...], tmp_path: Path
) -> None:
    assert read(tmp_path, cells, na=na).categories == {"x": words}
    assert read(tmp_path, cells, na=na, target="x", missing="drop").labels == [*words]


@pytest.mark.medium
@pytest.mark.parametrize(("missing_words", "rows"), [(None, 2), ("drop", 2), ("keep", 3)])
def test_rows_without_a_word_can_be_kept(
    missing_words: str | None, rows: int, tmp_path: Path
) -> None:
    data = read(tmp_path, ["dry", "", "wet"], missing="drop", missing_words=missing_words)
    assert len(first_column(data)) == rows
