"""Files as loggers, archives and spreadsheets save them give the values that were written."""

from __future__ import annotations

import io
import json
import re
import zipfile
from datetime import timedelta

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import xlsxwriter

from hierfl.config.data_section import Csv
from hierfl.errors import DataError
from hierfl.learning.data.readers.csv_table import read_csv
from hierfl.learning.data.samples import as_samples
from hierfl.scaffold.detect import DataChoices, detect_data
from hierfl.tables import workbook_size
from hierfl.tables.table_files import open_table

ROWS = [[i * 7 % 11 + 0.5, i * 5 % 13 + 0.25] for i in range(1, 31)]


def read_rows(folder, **keys):
    data = read_csv(Csv(**{"files": "*", **keys}), folder, "none")
    return as_samples(data.train).get_batch(slice(None)).tolist()


@pytest.mark.parametrize(("unit", "count"), [("s", 2), ("ms", 2e3), ("us", 2e6), ("ns", 2e9)])
def test_durations_are_seconds_except_for_stored_models(tmp_path, caplog, unit, count):
    waits = pa.array([timedelta(seconds=2), None, timedelta(days=-400)], pa.duration(unit))
    table = pa.table({"wait": waits, "pump": pa.StructArray.from_arrays([waits], ["on"])})
    pq.write_table(table, tmp_path / "a.parquet")
    assert read_rows(tmp_path) == [[2, 2], [-400 * 86400] * 2]
    assert read_rows(tmp_path, rules="basic")[0] == [count, count]
    assert f"durations are read in {unit}," in caplog.text


@pytest.mark.parametrize("name", ["{}.data", "{}.DATA", "{}.asc", "log{}", "LOG.00{}"])
def test_init_finds_tables_with_any_suffix(tmp_path, name):
    for number in (1, 2):
        (tmp_path / name.format(number)).write_text("".join(f"{a},{b}\n" for a, b in ROWS))
    assert read_rows(tmp_path, **detect_data(tmp_path).reader_settings) == 2 * ROWS


def test_a_table_of_words_with_an_unknown_suffix_needs_the_reader(tmp_path):
    (tmp_path / "a.export").write_text("sky,label\n" + "grey,wet\nblue,dry\n" * 20)
    assert detect_data(tmp_path) is None
    assert detect_data(tmp_path, "", DataChoices("csv")).proposal.target == "label"


@pytest.mark.some(2)
@pytest.mark.parametrize("header", ["", "a b\n", "a b  \n", "# a b \n"])
@pytest.mark.parametrize("ends", [["  "], [" ", ""], ["", "", " "], [" \t"]])
def test_trailing_spaces_make_no_column(tmp_path, header, ends):
    lines = [f" {a} {b}{ends[i % len(ends)]}\n" for i, (a, b) in enumerate(ROWS)]
    (tmp_path / "a.txt").write_text(header + "".join(lines))
    settings = detect_data(tmp_path).reader_settings
    assert read_rows(tmp_path, **settings) == ROWS
    assert [*map(len, open_table(tmp_path / "a.txt", Csv(**settings)).sample_cells)] == [30, 30]


@pytest.mark.parametrize("separator", " \t,")
@pytest.mark.parametrize("names", ["ab", "abc"])
def test_a_trailing_separator_may_have_a_name(tmp_path, separator, names):
    (tmp_path / "a.txt").write_text("".join(f"{a}{separator}{b}{separator}\n" for a, b in ROWS))
    assert read_rows(tmp_path, names=[*names], features=["a", "b"]) == ROWS


@pytest.mark.parametrize("suffix", ["jsonl", "csv", "parquet"])
def test_a_long_text_in_an_unused_column(tmp_path, suffix):
    rows = [{"a": a, "b": b, "note": ""} for a, b in ROWS]
    rows[3]["note"] = "stack trace " * 12_000
    path = tmp_path / f"a.{suffix}"
    if suffix == "parquet":
        pq.write_table(pa.Table.from_pylist(rows), path)
    elif suffix == "csv":
        path.write_text("a,b,note\n" + "".join("{a},{b},{note}\n".format(**row) for row in rows))
    else:
        path.write_text("\n".join(map(json.dumps, rows)))
    assert read_rows(tmp_path, features=["a", "b"]) == ROWS


def write_workbook(folder, strays=(), pattern=b"^$", replacement=b""):
    """Write a hidden sheet and a visible one with stray values, and change their XML."""
    stream = io.BytesIO()
    with xlsxwriter.Workbook(stream) as book:
        for name, rows in (("lists", ROWS[:9]), ("log", ROWS)):
            sheet = book.add_worksheet(name)
            for number, row in enumerate([["a", "b"], *rows]):
                sheet.write_row(number, 0, row)
        sheet.activate()
        sheet.write_blank("XFC2000", None, book.add_format({"bold": True}))
        book.worksheets()[0].hide()
        for cell in strays:
            sheet.write(cell, 1)
    with zipfile.ZipFile(stream) as source, zipfile.ZipFile(folder / "a.xlsx", "w") as target:
        for member in source.namelist():
            target.writestr(member, re.sub(pattern, replacement, source.read(member)))


def test_a_hidden_sheet_is_read_only_by_name_or_by_a_stored_run(tmp_path):
    write_workbook(tmp_path)
    assert read_rows(tmp_path) == ROWS
    assert read_rows(tmp_path, sheet="lists") == read_rows(tmp_path, rules="basic") == ROWS[:9]


@pytest.mark.some(1)
@pytest.mark.parametrize(
    "size", [b"", b'<dimension ref="A1"/>', b'<dimension ref="A1:XFD999999"/>']
)
def test_the_values_of_a_sheet_decide_its_size(tmp_path, monkeypatch, size):
    monkeypatch.setattr(workbook_size, "_READ_BYTES", 101)
    write_workbook(tmp_path, (), b"<dimension.*?>", size)
    assert read_rows(tmp_path) == ROWS
    write_workbook(tmp_path, ["XFD2", "A1600"], b"<dimension.*?>", size)
    with pytest.raises(DataError, match=r"a\.xlsx: a sheet reaches to cell XFD1600"):
        read_rows(tmp_path)
    assert read_rows(tmp_path, sheet="lists") == ROWS[:9]


@pytest.mark.medium
def test_cells_without_a_place_count_for_the_size(tmp_path):
    write_workbook(tmp_path, ["XFD2", "A1600"], rb' r="[AB]\d+"')
    with pytest.raises(DataError, match="XFD1600"):
        read_rows(tmp_path)
