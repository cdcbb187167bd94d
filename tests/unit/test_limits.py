"""Inputs beyond a limit are refused with little memory, and wide tables take linear work."""

from __future__ import annotations

import io
import re
import struct
import subprocess
import sys
import threading
import zipfile
import zlib
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from multiprocessing import get_context
from pathlib import Path

import numpy as np
import pytest
from numpy.lib import format as npy

from hierfl import limits
from hierfl.config import make_config
from hierfl.config.data_section import Csv, Npz
from hierfl.config.yaml_dialect import MAX_YAML_VALUES
from hierfl.datastats.facts import MAX_LABELS, MAX_NAME_CHARS
from hierfl.errors import ConfigError, DataError, RunFailed
from hierfl.learning.data.image_tensors import read_image
from hierfl.learning.data.readers.csv_table import read_csv
from hierfl.learning.data.readers.npz import read_npz
from hierfl.learning.data.readers.text import read_nonempty_lines
from hierfl.link.channel_options import MAX_CALL_BYTES
from hierfl.process.commands import run_command
from hierfl.process.resources import read_kernel_counters
from hierfl.process.sensors import read_command_output
from hierfl.scaffold.detect import detect_data
from hierfl.tables import csv_file
from hierfl.tables.dialect import count_wide_columns
from hierfl.tables.growing_csv import GrowingCsvReader
from hierfl.tables.lines import LineReader

MANUAL = Path(__file__).parents[2] / "docs/reference/limits.md"
LONG_LINE = "longer than the limit of 4,000,000 characters"


@contextmanager
def little_memory():
    """Let this process allocate only 200 MB more."""
    if sys.platform != "linux":
        pytest.skip("only Linux caps all allocations")
    import resource

    before = resource.getrlimit(resource.RLIMIT_DATA)
    used = read_kernel_counters(Path("/proc/self/status"))["VmData"]
    resource.setrlimit(resource.RLIMIT_DATA, (used + 200_000_000, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_DATA, before)


def read_table(folder):
    return read_csv(Csv(target=("y",)), folder, "classes")


def test_the_manual_has_the_limits_of_the_code():
    text = MANUAL.read_text()
    stated = re.findall(r"^\| (.+?) \| ([\d,]+) \|", text, re.MULTILINE)
    expected = {
        "columns": limits.MAX_COLUMNS,
        "characters in a line": limits.MAX_LINE_CHARS,
        "unpacked bytes": limits.MAX_GZIP_RATIO,
        "levels of nesting": limits.MAX_JSON_DEPTH,
        "keys in JSON Lines": limits.MAX_SPARSE_COLUMNS,
        "cells of a Parquet file": limits.MAX_TABLE_CELLS,
        "rows on a long table": limits.MAX_GRID_ROWS_PER_READING,
        "bytes of a workbook": limits.MAX_WORKBOOK_BYTES,
        "cells of a sheet": limits.MAX_WORKBOOK_CELLS,
        "characters in the name": MAX_NAME_CHARS,
        "classes": MAX_LABELS,
        "bytes in which a node": MAX_CALL_BYTES,
        "pixels": limits.MAX_PIXELS,
        "hours of a sound": limits.MAX_CLIP_HOURS,
        "samples per second": limits.MAX_SAMPLE_RATE,
        "values in a topology": MAX_YAML_VALUES,
        "devices of an edge": limits.MAX_EDGE_DEVICES,
        "devices of a topology": limits.MAX_DEVICES,
        "parameters of a model on": limits.MAX_BOARD_PARAMETERS,
        "inputs, hidden units": limits.MAX_BOARD_WIDTH,
        "classes on boards": limits.MAX_BOARD_CLASSES,
        "bytes that a `meter`": limits.MAX_METER_BYTES,
        "bytes that another command": limits.MAX_OUTPUT_BYTES,
    }
    for (what, number), (beginning, limit) in zip(stated, expected.items(), strict=True):
        assert what.startswith(beginning)
        assert number == f"{limit:,}"
    own = [value for name, value in vars(limits).items() if name.startswith("MAX_")]
    assert set(own) <= set(expected.values())
    assert (
        f"first {csv_file.DIALECT_SAMPLE_LINES} lines; "
        f"if these have more than {csv_file.SAMPLE_CHARS:,} "
        f"characters, from fewer, but at least {csv_file.MIN_SAMPLE_LINES}."
    ) in text


@pytest.mark.parametrize("rows", [0, 600])
@pytest.mark.parametrize(
    "read", [read_table, detect_data, lambda folder: read_nonempty_lines(folder / "log.csv")]
)
def test_a_line_of_a_gigabyte_is_refused(tmp_path, rows, read):
    with (tmp_path / "log.csv").open("w") as file:
        file.write("x,y\n" + "1,a\n2,b\n" * (rows // 2))
        file.truncate(10**9)  # zeros that take no room on the disk
    with little_memory(), pytest.raises(DataError, match=f"log.csv, line {rows + 2}.*{LONG_LINE}"):
        read(tmp_path)


def test_a_line_at_the_limit_is_read():
    lines = ["a\n", "b" * limits.MAX_LINE_CHARS + "\n", "c"]
    assert [*LineReader(io.StringIO("".join(lines)), "text")] == lines
    reader = LineReader(io.StringIO("".join(lines)), "text")
    assert [reader.read(3), reader.read(3), reader.read(3)] == [lines[:2], lines[2:], []]


def test_a_line_that_never_ends_is_refused_in_a_pipe():
    rows = GrowingCsvReader(Path("pipe"), Csv(), pytest.fail)
    assert rows.feed(b"1" * limits.MAX_LINE_CHARS) == []
    with pytest.raises(DataError, match=LONG_LINE):
        rows.feed(b"1")


def test_too_many_columns_are_refused(tmp_path):
    (tmp_path / "log.csv").write_text("1.5," * 900_000 + "y\n")
    with little_memory(), pytest.raises(DataError, match=r"900,001 columns.*limit is 100,000"):
        read_table(tmp_path)


@pytest.mark.some(1)
@pytest.mark.parametrize("title", ["", "My logger\n"])
@pytest.mark.parametrize(
    ("separator", "name", "cell"),
    [(",", "c", "1"), (",", '"c d"', "1"), (";", "c", "1,5"), ("\t", "c d", "1"), (" ", "c", "1")],
)
def test_one_column_too_many_is_refused_before_cells_are_examined(
    tmp_path, monkeypatch, title, separator, name, cell
):
    monkeypatch.setattr(csv_file, "detect_dialect", lambda *_: pytest.fail("it takes seconds"))
    rows = (separator.join([text] * 100_001) + "\n" for text in (name, cell))
    (tmp_path / "log.csv").write_text(title + "".join(rows))
    with pytest.raises(DataError, match=r"100,001 columns.*limit is 100,000"):
        read_table(tmp_path)


@pytest.mark.parametrize(
    ("text", "columns"),
    [("1,5;2,5;3,5;\n", 3), ('"a,b,c","d e f"\n', 2), ("text\none long row of words\nno\n", 0)],
)
def test_separators_within_cells_make_no_table_too_wide(text, columns):
    assert count_wide_columns(text.splitlines(keepends=True), 8) == columns


@pytest.mark.some(1)
@pytest.mark.parametrize("read", [read_table, detect_data])
@pytest.mark.parametrize("cells", [("1", "2"), ("AA", "AB")])
def test_the_work_is_linear_in_the_columns(tmp_path, read, cells):
    def count_calls(columns):
        rows = [[*(f"c{i}" for i in range(columns)), "y"]]
        rows += [[cells[row % 2]] * columns + ["ab"[row % 2]] for row in range(6)]
        (tmp_path / "log.csv").write_text("".join(",".join(row) + "\n" for row in rows))
        calls = 0

        def count(*_):
            nonlocal calls
            calls += 1

        sys.setprofile(count)
        try:
            read(tmp_path)
        finally:
            sys.setprofile(None)
        return calls

    count_calls(2)  # fills caches
    assert count_calls(200) < 4.4 * count_calls(50)


def test_a_wide_table_is_read_beyond_its_short_sample(tmp_path, monkeypatch):
    monkeypatch.setattr(csv_file, "SAMPLE_CHARS", 100)
    rows = [f"{row},{'' if row < 50 else 'on'},{'ab'[row % 2]}\n" for row in range(60)]
    (tmp_path / "log.csv").write_text("x,mode,y\n" + "".join(rows))
    file = csv_file.CsvFile(tmp_path / "log.csv", Csv())
    assert len(file.sample_cells[0]) == csv_file.MIN_SAMPLE_LINES - 1
    assert file.has_words(1) is True


@pytest.mark.parametrize(
    ("size", "message"),
    [(10**15, "limit is the available memory"), (4 * 10**8, "not enough memory")],
)
def test_an_array_that_does_not_fit_names_its_file(tmp_path, size, message):
    archive = zipfile.ZipFile(tmp_path / "big.npz", "w", zipfile.ZIP_DEFLATED)
    with archive, archive.open("x.npy", "w") as member:
        header = {"descr": "|u1", "fortran_order": False, "shape": (size,)}
        npy.write_array_header_1_0(member, header)
    with little_memory(), pytest.raises(DataError, match=f"big.npz: .*{message}"):
        read_npz(Npz(), tmp_path)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("side", "message"),
    [(13_000, "limit of 120,000,000"), (50_000, "limit of 120,000,000"), (10_000, "enough memory")],
)
def test_a_picture_that_does_not_fit_names_its_file(tmp_path, side, message):
    def chunk(kind, data):
        checksum = struct.pack(">I", zlib.crc32(kind + data))
        return struct.pack(">I", len(data)) + kind + data + checksum

    header = chunk(b"IHDR", struct.pack(">IIBBBBB", side, side, 8, 2, 0, 0, 0))
    file = tmp_path / "big.png"
    file.write_bytes(b"\x89PNG\r\n\x1a\n" + header + chunk(b"IDAT", zlib.compress(bytes(100))))
    # After other tests, this process may have a free heap in which the picture fits.
    with ProcessPoolExecutor(1, mp_context=get_context("spawn")) as pool:
        assert re.search(f"big.png: .*{message}", pool.submit(refuse_picture, file).result())


def refuse_picture(file):
    """Return the error about a picture that is read with little memory."""
    with little_memory(), pytest.raises(DataError) as refusal:
        read_image(file)
    return str(refusal.value)


@pytest.mark.parametrize("in_region", [False, True])
def test_ten_million_devices_are_refused(in_region):
    edges = [{"name": f"e{i}", "devices": 9999} for i in range(1000)]
    tree = {"edges": [{"name": "all", "edges": edges}] if in_region else edges}
    with little_memory(), pytest.raises(ConfigError, match=r"1,000,000 devices.*9,999,000"):
        make_config(tree)


def test_other_errors_are_not_taken_for_a_lack_of_memory():
    with pytest.raises(RuntimeError), limits.report_memory_error("file"):
        raise RuntimeError("a bug")
    with pytest.raises(DataError, match=r"^file: "), limits.report_memory_error("file"):
        np.empty(2**60, np.uint8)


def python(code):
    return [sys.executable, "-I", "-S", "-c", f"import os, sys, time\n{code}"]


def test_a_meter_that_never_stops_printing_is_ended():
    with pytest.raises(OSError, match="limit of 1,000,000 bytes"):
        read_command_output(python("while True: os.write(1, bytes(9999))"), threading.Event())


@pytest.mark.parametrize("stream", [1, 2])
def test_a_command_that_never_stops_printing_is_ended(stream):
    with little_memory(), pytest.raises(RunFailed, match="limit of 16,000,000 bytes"):
        run_command(python(f"while True: os.write({stream}, bytes(9999))"))


def test_a_command_gets_its_input_and_gives_both_streams():
    echo = python("sys.stderr.write('e' * 200_000); sys.stdout.write(sys.stdin.read())")
    done = run_command(echo, "i" * 200_000)
    assert (done.returncode, done.stdout, done.stderr) == (0, "i" * 200_000, "e" * 200_000)


def test_a_command_is_ended_at_its_timeout():
    with pytest.raises(subprocess.TimeoutExpired):
        run_command(python("time.sleep(1000)"), timeout=0.1)
