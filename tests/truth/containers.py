"""Writes a table, a list of cells for each column, in each container of the reader csv."""

from __future__ import annotations

import csv
import gzip
import json

import pyarrow
import pyarrow.parquet
import xlsxwriter

LONG_KEYS = {"time": "time", "sensor": "sensor", "value": "value", "step": "1h"}


def list_rows(table):
    return [*zip(*table.values(), strict=True)]


def write_csv(stem, table):
    with stem.with_suffix(".csv").open("w", newline="") as file:
        csv.writer(file).writerows([[*table], *list_rows(table)])
    return stem.with_suffix(".csv")


def write_rotated_gzip(stem, table):
    plain = write_csv(stem, table)
    packed = stem.with_suffix(".csv.1.gz")
    packed.write_bytes(gzip.compress(plain.read_bytes()))
    plain.unlink()
    return packed


def write_json_lines(stem, table):
    lines = (json.dumps(dict(zip(table, row, strict=True))) + "\n" for row in list_rows(table))
    stem.with_suffix(".jsonl").write_text("".join(lines))
    return stem.with_suffix(".jsonl")


def write_parquet(stem, table):
    pyarrow.parquet.write_table(pyarrow.table(table), stem.with_suffix(".parquet"))
    return stem.with_suffix(".parquet")


def write_workbook(stem, table):
    with xlsxwriter.Workbook(stem.with_suffix(".xlsx")) as book:
        sheet = book.add_worksheet()
        for number, row in enumerate([[*table], *list_rows(table)]):
            sheet.write_row(number, 0, row)
    return stem.with_suffix(".xlsx")


def write_long_csv(stem, table):
    """Write all readings of one sensor before any of the next sensor, as Home Assistant does."""
    sensors = [name for name in table if name != "time"]
    readings = {
        "sensor": [name for name in sensors for _ in table[name]],
        "value": ["unavailable" if cell is None else cell for s in sensors for cell in table[s]],
        "time": table["time"] * len(sensors),
    }
    return write_csv(stem, readings)


WRITERS = {
    "plain": write_csv,
    "gzip": write_rotated_gzip,
    "jsonl": write_json_lines,
    "parquet": write_parquet,
    "xlsx": write_workbook,
    "long": write_long_csv,
}
