"""nodes.csv is read as it was written, also by other programs."""

import csv

import pytest

from hierfl.errors import ConfigError
from hierfl.runs.node_table import NODE_COLUMNS, NodeRow, format_node_rows, read_node_table

ROWS = [
    NodeRow(1, "cloud", "cloud", compute_s=0.25, wait_s=10.0, memory=10**9, throttled="no"),
    NodeRow(1, "=1+1", "device", "evaluate", 0.0, joules=2.5, parent="@a", estimated=("joules",)),
]


@pytest.fixture
def file(tmp_path):
    (tmp_path / "nodes.csv").write_bytes(format_node_rows(ROWS, with_header=True))
    return tmp_path / "nodes.csv"


def test_rows_are_read_as_they_were_written(file):
    assert list(read_node_table(file)) == ROWS


def test_unknown_values_are_empty_and_names_are_no_formulas(file):
    cloud, device = csv.DictReader(file.read_text().splitlines())
    assert (cloud["transfer_s"], cloud["wait_s"], device["compute_s"]) == ("", "10", "0")
    assert (device["node"], device["parent"]) == ("'=1+1", "'@a")


def test_damaged_and_unfinished_lines_are_left_out_and_named(file, caplog):
    line = format_node_rows(ROWS[1:])
    file.write_bytes(file.read_bytes() + b"\0\0\n\n" + line.replace(b"2.5", b"inf") + line[:-3])
    assert list(read_node_table(file)) == ROWS
    assert "2 rows are left out: line 6 (joules " in caplog.text
    assert "line 7 (estimated cannot be 'joul')" in caplog.text


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"sep": ";", "decimal": ",", "encoding": "utf-8-sig", "lineterminator": "\r\n"},
        {"sep": "\t", "encoding": "utf-16", "index": False},
        {"na_rep": "NA", "quoting": csv.QUOTE_NONNUMERIC},
        {"float_format": "%.3E", "columns": sorted(NODE_COLUMNS)},
    ],
)
def test_a_file_that_pandas_has_saved_has_the_same_rows(file, options):
    pytest.importorskip("pandas").read_csv(file).to_csv(file, **options)
    table = read_node_table(file)
    assert (list(table), table.left_out) == (ROWS, "")


@pytest.mark.parametrize("name", ["na", "NA", "nan", "null", "None", "007", "1e3", "true"])
def test_any_name_is_read_as_a_name(file, name):
    rows = [NodeRow(1, name, "edge", parent="cloud"), NodeRow(1, "pi", "device", parent=name)]
    file.write_bytes(format_node_rows(rows, with_header=True))
    assert list(read_node_table(file)) == rows


def test_a_whole_last_row_needs_no_line_break(file):
    file.write_text(file.read_text().rstrip())
    assert list(read_node_table(file)) == ROWS


@pytest.mark.parametrize(("column", "count"), [("wait_s", 2), ("role", 0)])
def test_a_missing_column_is_named(file, column, count):
    file.write_text(file.read_text().replace(column, "other"))
    table = read_node_table(file)
    assert len(table) == count and column in table.left_out


def test_a_run_without_the_file_has_an_empty_table(tmp_path):
    assert len(read_node_table(tmp_path / "nodes.csv")) == 0


def test_an_unknown_column_is_refused_with_the_known_ones(file):
    with pytest.raises(ConfigError, match="no column 'seconds'"):
        read_node_table(file).column("seconds")


def test_pandas_gets_numbers_also_for_columns_without_any(file):
    pytest.importorskip("pandas")
    frame = read_node_table(file).to_pandas()
    assert frame["compute_s"].sum() == 0.25
    assert frame["celsius"].dtype == float
