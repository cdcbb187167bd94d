"""A board's log: its bound, power cuts, and which of its rows are held out."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

from hierfl.clients.micro.board_data import summarize_board_data
from hierfl.clients.micro.client_modules import import_client_module
from hierfl.clients.micro.frames import MessageKind
from hierfl.clients.micro.held_out_blocks import (
    FIRST_LOG_NUMBER,
    MAX_RANGES,
    RowNumbers,
    choose_blocks,
    estimate_gap,
)
from hierfl.config import Config, make_config
from hierfl.learning.splitting.groups import FIRST_PERIOD_SAMPLES, _choose_blocks
from tests.support.boards.boards import BoardInProcess, make_topology

hierfl_log = import_client_module("hierfl_log")
hierfl_rows = import_client_module("hierfl_rows")


def make_log_config(window: int | None = None) -> Config:
    keys = make_topology(Path(), "regression", model="statistics" if window else "linear")
    keys["data"] |= {"dataset": {"csv": {"target": "y"}}, "validation": 0.2}
    if window:
        keys["data"] |= {"window": window, "horizon": 0}
    return make_config(keys)


def record(log, numbers: range) -> None:
    for number in numbers:
        log.add({"x": np.sin(number / 9), "y": number})
        if log.count_queued_rows() > 10:
            log.write_some()
    log.write_some()


def read_log() -> dict[int, list[str]]:
    rows = hierfl_rows.read_rows("data")
    return {number - FIRST_LOG_NUMBER: cells for number, _, cells in rows if number is not None}


def test_the_log_keeps_the_latest_rows_and_their_numbers_through_power_cuts() -> None:
    for first in range(0, 350, 35):
        record(hierfl_log.RowLog(100), range(first, first + 35))
        rows = read_log()
        assert [int(y) for _, y in rows.values()] == [*rows] == [*range(min(rows), first + 35)]
        assert min(75, first + 35) <= len(rows) <= 100
        if first % 3 == 0:
            with max(Path("log").iterdir()).open("a") as file:
                file.write("0.5,7")  # the start of 0.5,77


def test_cells_and_new_columns_are_read_as_they_were_recorded() -> None:
    log = hierfl_log.RowLog(100)
    for row in ({"x": 1, "y": 'a, "b"'}, {"y": "c"}, {"y": None}, {"w": 5, "x": 2, "y": "d\ne"}):
        log.add(row)
    log.write_some()
    assert read_log() == {0: ["1", 'a, "b"'], 1: ["", "c"], 2: ["2", "d e"]}


def test_a_full_queue_and_a_full_flash_lose_counted_rows(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture
) -> None:
    log = hierfl_log.RowLog(1000)
    for number in range(hierfl_log.MAX_QUEUED_ROWS + 3):
        log.add({"x": 1, "y": number})
    assert not Path("log").exists()  # a timer may have interrupted the file system
    with monkeypatch.context() as patch:
        patch.setattr(hierfl_log, "open", Mock(side_effect=OSError(28)), raising=False)
        log.write_some()
    while log.count_queued_rows():
        log.write_some()
    assert "its flash is full" in capsys.readouterr().out
    assert log.lost_rows == 3 + hierfl_log.ROWS_PER_WRITE
    assert len(read_log()) + log.lost_rows == hierfl_log.MAX_QUEUED_ROWS + 3


@pytest.mark.medium
@pytest.mark.parametrize("window", [None, 5])
def test_a_row_keeps_its_side_when_the_log_rotates(window: int | None) -> None:
    log = hierfl_log.RowLog(800)
    trained: set[int] = set()
    held_out: set[int] = set()
    for tag, first in enumerate(range(0, 2600, 260)):
        record(log, range(first, first + 260))
        board = BoardInProcess(Path("data"), log_rows=800)
        data = summarize_board_data(make_log_config(window), board.request, tag=tag)
        training_now, held_out_now = (
            {
                int(last) - back
                for last in board.read_samples(side)[:, -1]
                for back in range(window or 1)
            }
            for side in (False, True)
        )
        assert held_out & read_log().keys() <= held_out_now or window  # the oldest windows are cut
        trained |= training_now
        held_out |= held_out_now
        assert trained.isdisjoint(held_out)
        assert 0.1 < data.held_out / len(read_log()) < 0.3 and data.split == "blocks"


def test_the_rows_are_read_once_in_a_run_also_after_a_reboot() -> None:
    log = hierfl_log.RowLog(800)
    record(log, range(200))
    board = BoardInProcess(Path("data"))
    first = summarize_board_data(make_log_config(), board.request, tag=1)
    record(log, range(200, 300))
    board.reboot()
    assert summarize_board_data(make_log_config(), board.request, tag=1) == first
    later = summarize_board_data(make_log_config(), board.request, tag=2)
    assert later.facts.inputs.count == 300 and board.count_requests(MessageKind.SUMMARIZE) == 3


@pytest.mark.parametrize("count", [96, 500, 5000])
def test_the_blocks_of_files_are_those_of_other_devices(count: int) -> None:
    sides = np.full(count, -1)
    for first, end, is_held_out in choose_blocks(make_log_config(), RowNumbers(count), 5).ranges:
        sides[first:end] = is_held_out
    expected = _choose_blocks(count, 0.2, FIRST_PERIOD_SAMPLES)
    assert np.array_equal(sides == 1, expected)
    assert np.array_equal(sides != 0, np.convolve(expected, np.ones(11), "same") > 0)


@pytest.mark.parametrize("window", [None, 2, 100])
def test_large_boards_need_few_ranges(window: int | None) -> None:
    for first in (0, 10**9):
        rows = RowNumbers(2000, first, first + 10**6, 10**6)
        assert len(choose_blocks(make_log_config(window), rows, 5).ranges) <= MAX_RANGES


def test_the_gap_reaches_to_where_rows_are_unrelated() -> None:
    values = np.random.default_rng(0).normal(size=(20_000, 1))

    def estimate() -> int:
        changes = np.square(np.diff(values, axis=0)).sum(0)
        return estimate_gap(len(values) * values.var(0), changes)

    assert estimate() == 0
    for i in range(1, len(values)):
        values[i] += 0.9 * values[i - 1]
    gap = estimate()
    assert np.corrcoef(values[gap:, 0], values[:-gap, 0])[0, 1] == pytest.approx(0.3, abs=0.06)
