"""The samples that a board makes of converted files, against NumPy."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hierfl.clients.micro.board_data import summarize_board_data
from hierfl.clients.micro.board_folder import BoardOptions, write_board_folder
from hierfl.clients.micro.given_rows import write_given_rows
from hierfl.clients.micro.row_conversion import measure_period_s
from hierfl.config import Config, make_config
from hierfl.errors import ConfigError, DataError
from tests.support.boards.boards import GESTURES, BoardInProcess, make_topology, write_gestures


def configure(root: Path, csv: dict, task: str = "classification", **data: Any) -> Config:
    keys = make_topology(root, task, **({"model": "statistics"} if data else {}))
    keys["data"] |= {"dataset": {"csv": csv}, "validation": 0, **data}
    keys["edges"][0]["gateway"]["address"] = "127.0.0.1:4702"
    (root / "b-1").mkdir(exist_ok=True)
    return make_config(keys)


def read_samples(config: Config, is_local: bool = False) -> tuple[np.ndarray, tuple[str, ...]]:
    write_board_folder(config, "b-1", Path("board"), BoardOptions(is_local=is_local))
    settings = json.loads(Path("board/settings.json").read_text())
    Path("summary.bin").unlink(missing_ok=True)  # the summary of an earlier call
    board = BoardInProcess(Path("board", settings["data"]))
    labels = summarize_board_data(config, board.request).labels
    return board.read_samples(False), labels


@pytest.mark.parametrize(("stride", "is_local"), [(30, False), (50, True), (70, False)])
def test_no_window_spans_two_recordings(tmp_path: Path, stride: int, is_local: bool) -> None:
    csv = {"files": "*/*.csv", "class_from": "folder", "features": ["ax", "ay", "az"]}
    config = configure(tmp_path, csv, window=50, stride=stride)
    recordings = write_gestures(tmp_path / "b-1", "{name}/{take}.csv", 0)
    samples, labels = read_samples(config, is_local)
    expected = [
        [*values[start : start + 50].mean(0), [*GESTURES].index(file.parent.name)]
        for file, values in sorted(recordings.items(), key=lambda item: item[0].name)
        for start in range(0, 151, stride)
    ]
    np.testing.assert_allclose(samples[:, ::5], expected, atol=1e-6)
    assert labels == tuple(GESTURES)
    assert measure_period_s(config, "b-1") == measure_period_s(config, "b-2") == 0.02


def test_the_held_out_block_leaves_each_class_a_recording(tmp_path: Path) -> None:
    csv = {"class_from": "name:1", "features": ["ax"]}
    config = configure(tmp_path, csv, window=100, stride=5, validation=0.1)
    write_gestures(tmp_path / "b-1", "{name}.{take}.csv", 0)
    assert {*read_samples(config)[0][:, -1]} == {0, 1, 2}


def test_another_dialect_replaces_the_copied_file(tmp_path: Path) -> None:
    config = configure(tmp_path, {"target": "y", "missing": "mean"})
    (tmp_path / "b-1/log.csv").write_text("a,b,y\n1,2,rot\n")
    assert len(read_samples(config)[0]) == 1
    (tmp_path / "b-1/log.csv").write_text("a;b;y\n" + "1,5;;grün\n2,5;3;rot\n" * 9, "cp1252")
    samples, labels = read_samples(config)
    np.testing.assert_equal(samples, [[1.5, np.nan, 0], [2.5, 3, 1]] * 9)
    assert labels == ("grün", "rot")
    with pytest.raises(ConfigError, match=r"is data\.root"):
        write_given_rows(config, "b-1", tmp_path / "b-1")


def test_anomalies_and_error_codes_are_not_learnt(tmp_path: Path) -> None:
    csv = {"anomaly_label": "fault", "missing_values": [-999], "missing": "drop"}
    config = configure(tmp_path, csv, "reconstruction")
    (tmp_path / "b-1/log.csv").write_text("a,b,fault\n1,2,0\n9,9,1\n-999,3,0\n4,5,0\n")
    assert read_samples(config)[0].tolist() == [[1, 2], [4, 5]]


@pytest.mark.parametrize(("keys", "count"), [({}, 1), ({"screening": "none"}, 2)])
def test_a_code_in_a_board_s_own_rows_is_not_learnt(tmp_path: Path, keys: dict, count: int) -> None:
    config = configure(tmp_path, keys, "reconstruction")
    (tmp_path / "b-1/log.csv").write_text("a,b\n1,2\n-999,3\n")
    board = BoardInProcess(tmp_path / "b-1")
    assert summarize_board_data(config, board.request).facts.examples == count


@pytest.mark.parametrize("last", ["-127,11", "12,1035"], ids=["code", "total"])
def test_a_doubtful_number_in_given_rows_is_a_question(tmp_path: Path, last: str) -> None:
    rows = [f"{10 + row / 10},{20 + row}" for row in range(30)]
    (tmp_path / "b-1").mkdir()
    (tmp_path / "b-1/log.csv").write_text("\n".join(["a,b", *rows, last, ""]))
    with pytest.raises(DataError, match="line 32"):
        read_samples(configure(tmp_path, {}, "reconstruction"))
    config = configure(tmp_path, {"real_values": ["a", "b"]}, "reconstruction")
    assert len(read_samples(config)[0]) == 31
