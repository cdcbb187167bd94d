"""A board's rows as people and loggers save them, against the module `csv` and NumPy."""

from __future__ import annotations

import csv
import io
import json
import subprocess
from pathlib import Path

import numpy as np
import pytest
import yaml
from typer.testing import CliRunner

from hierfl.cli.main import app
from hierfl.clients.micro.board_data import BoardData, summarize_board_data
from hierfl.clients.micro.client_modules import write_client
from hierfl.config import Config, make_config
from hierfl.errors import DataError
from tests.support.boards.boards import BEST_COMMAND, BoardInProcess, make_topology


def make_keys(root: Path) -> dict:
    keys = make_topology(root)
    keys["data"]["dataset"] = {"csv": {"target": "y"}}
    keys["edges"][0]["gateway"]["address"] = "127.0.0.1:4702"
    return keys


def summarize_rows(root: Path, rows: list[tuple]) -> tuple[Config, BoardData]:
    (root / "b-1").mkdir()
    lines = [("a", "b", "y"), *rows]
    (root / "b-1/rows.csv").write_text("".join(",".join(map(str, row)) + "\n" for row in lines))
    config = make_config(make_keys(root))
    return config, summarize_board_data(config, BoardInProcess(root / "b-1").request)


def evaluate_on_board(expression: str) -> object:
    """Return the value of an expression in the client's module, on the board's interpreter."""
    write_client(Path())
    code = "import sys; sys.path.append('.'); import json; from hierfl_rows import *; "
    output = subprocess.check_output(
        [*BEST_COMMAND, "-c", f"{code}print(json.dumps({expression}))"]
    )
    return json.loads(output.splitlines()[-1])


def test_files_of_spreadsheets_and_loggers() -> None:
    header = ["soil, top", "y"]
    rows = [["1.5", "wet, cold"], ["-2", 'a 5" pipe'], ["3e2", '"dry", or so'], ["4", "grün"]]
    Path("data").mkdir()
    for name, quoting in (("A.CSV", csv.QUOTE_ALL), ("b.csv", csv.QUOTE_MINIMAL)):
        text = io.StringIO()
        csv.writer(text, quoting=quoting).writerows([[], header, *rows, ["", ""], header, *rows])
        Path("data", name).write_bytes(f"{text.getvalue()}5,we".encode("utf-8-sig"))
    Path("data/._b.csv").write_bytes(b"\xff what macOS leaves on memory cards\n")
    assert evaluate_on_board("[row[2] for row in read_rows('data')]") == [header, *rows] * 4


def test_a_cell_without_digits_is_no_number() -> None:
    numbers = ["0", "-.5", "+7.", " 1e-3"]
    others = ["", ".", "-", "-.", "_", "E5", ".e1", "1e", "nan", "21.5C"]
    texts = evaluate_on_board(f"[str(parse_number(cell)) for cell in {numbers + others}]")
    expected = [*map(float, numbers), *[np.nan] * len(others)]
    np.testing.assert_allclose([*map(float, texts)], expected, rtol=1e-6)


def test_bad_rows_are_left_out_and_counted(tmp_path: Path, capsys: pytest.CaptureFixture) -> None:
    good = [(i * 7 % 11, i % 5, i % 3) for i in range(40)]
    bad = [("nan", 1, 1), (1, "E5", 1), (1, "inf", 1), (1, 1, ""), (1, 1), (1, 1, 1, 1)]
    _, data = summarize_rows(tmp_path, [*good[:3], *bad, *good[3:]])
    assert data.facts.examples + data.held_out == 40
    np.testing.assert_allclose(data.facts.mean, np.mean(good, 0)[:2], rtol=1e-6)
    assert "6 of its rows are left out" in data.warnings[0]
    assert "rows.csv, line 5 has no finite number for a" in capsys.readouterr().out


def test_a_log_that_only_rises_gets_a_warning_about_its_score(tmp_path: Path) -> None:
    _, data = summarize_rows(tmp_path, [(i, i % 5, i % 3) for i in range(400)])
    assert "optimistic" in data.warnings[0]


def test_columns_that_float32_hardly_resolves_are_named(tmp_path: Path) -> None:
    rows = [(1_700_000_000 + 2 * i, (0.3, 0.30000004)[i % 2], i % 3) for i in range(120)]
    _, data = summarize_rows(tmp_path, rows)
    assert "too coarse for 'a', 'b'" in data.warnings[-1]
    # Left unscaled like the constant, the timestamps would be inputs of 128.
    times = np.float32([row[0] for row in rows]).astype(float)
    assert data.facts.deviation.tolist() == [pytest.approx(times.std(), rel=1e-4), 0]
    assert data.facts.mean[1] == np.float32(0.3)


def test_commands_find_files_that_only_other_devices_can_read(tmp_path: Path) -> None:
    for name, word in (("b-1", "a"), ("b-2", "ä")):
        (tmp_path / name).mkdir()
        text = "a,b,y\n" + "".join(f"{i},{i * i},{word}{i % 2}\n" for i in range(30))
        (tmp_path / name / "LOG.CSV").write_text(text + "30,900,we", encoding="cp1252")
    Path("topology.yaml").write_text(yaml.safe_dump(make_keys(tmp_path)))
    result = CliRunner().invoke(app, ["validate", "topology.yaml"])
    assert result.exit_code == 0  # the file of b-2 is converted
    assert "b-1: the last line of LOG.CSV has no line ending" in result.output

    for name in ("b-1", "b-2"):
        text = "a,b,y\n" + "".join(f"{i}.{name[-1]},w{i % 3},a{i % 2}\n" for i in range(30))
        (tmp_path / name / "LOG.CSV").write_text(text)
    problem = "the board b-1 cannot use its files: its rows are left out: LOG.CSV, line 2"
    result = CliRunner().invoke(app, ["validate", "topology.yaml"])
    assert isinstance(result.exception, DataError) and problem in result.exception.message
    result = CliRunner().invoke(app, ["micro", "topology.yaml", "--name=b-1", "--out=board"])
    assert result.exit_code == 0 and f"warning: {problem}" in result.output
    assert Path("board/data/LOG.CSV").exists()
