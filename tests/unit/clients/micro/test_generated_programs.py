"""The sketch with mocks of Arduino, in simulated time, and what `hierfl micro` says about it."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

import numpy as np
import pytest
import yaml

from hierfl.errors import ConfigError
from tests.support.boards.boards import make_topology, write_gestures
from tests.support.boards.c_boards import build_sketch
from tests.support.nodes.commands import call

SENSORS = r"""
  static int count;
  hierfl_row row = {0, values, 3, nullptr, false, false};
  for (; !count && read_row(nullptr, &row); row.number++) {
    fprintf(stderr, "row %u %g %s %d\n", row.number, values[0], row.label, row.begins_series);
  }
  Serial.println("reading");
  values[0] = count++;
  label = count <= atoi(getenv("LABELLED")) ? "knock" : nullptr;
  return true;
"""
"""Prints all rows after a start, and then counts; only the first readings have a class."""


def write_topology(folder: Path, has_data: bool = True) -> Path:
    keys = make_topology(folder, model="statistics")
    csv = {"class_from": "name:1", "features": ["ax", "ay", "az"]}
    keys["data"] |= {"dataset": {"csv": csv}, "window": 20, "stride": 20}
    keys["edges"][0]["gateway"]["address"] = "127.0.0.1:4702"
    if has_data:
        write_gestures(folder / "b-1", "{name}.{take}.csv", 0, takes=1)
    (folder / "topology.yaml").write_text(yaml.safe_dump(keys))
    return folder / "topology.yaml"


@pytest.fixture(scope="module")
def firmware(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("sketch")
    options = ["--name=b-1", "--language=c", "--log-rows=40", "--out", root / "wand"]
    call("micro", write_topology(root), *options)
    return build_sketch(root / "wand", SENSORS)


def simulate(firmware: Path, seconds: int, labelled: int = 0, connect_ms: int = 0) -> list[str]:
    """Return the lines that the sketch prints until its power is cut."""
    values = {"SIMULATED_S": seconds, "LABELLED": labelled, "CONNECT_MS": connect_ms}
    environment = {name: str(value) for name, value in values.items()}
    output = subprocess.check_output(firmware, env=environment, stderr=subprocess.STDOUT, text=True)
    return output.splitlines()


@pytest.mark.medium
@pytest.mark.parametrize(("connect_ms", "least"), [(0, 30_000), (5000, 27_000), (30_000, 23_000)])
def test_the_sketch_keeps_the_rate_of_the_data(firmware: Path, connect_ms: int, least: int) -> None:
    Path("flash").mkdir()
    lines = simulate(firmware, 600, connect_ms=connect_ms)
    assert least <= lines.count("reading") <= 30_000
    assert lines.count("the gateway cannot be reached") >= 4


@pytest.mark.medium
def test_given_and_recorded_rows_survive_power_cuts(firmware: Path) -> None:
    def restart(labelled: int) -> list[tuple[int, float, str, bool]]:
        rows = [line.split()[1:] for line in simulate(firmware, 9, labelled) if line[:4] == "row "]
        return [(int(i), float(value), label, begins == "1") for i, value, label, begins in rows]

    Path("flash").mkdir()
    recordings = write_gestures(Path("again"), "{name}", 0, takes=1)
    names = np.repeat([file.name for file in recordings], 200)
    given = restart(25)
    assert [row[1] for row in given] == [*np.concatenate([*recordings.values()])[:, 0]]
    assert [row[2] for row in given] == [*names]
    first = [(600 + i, i, "knock", not i) for i in range(25)]
    assert restart(20) == given + first
    second = [(625 + i, i, "knock", not i) for i in range(20)]
    assert restart(0) == given + first[10:] + second

    newest = Path("flash/hierfl-log-0.bin")
    os.truncate(newest, newest.stat().st_size - 3)
    assert restart(1) == given + first[10:] + second[:-1]
    assert restart(0) == given + first[20:] + second[:-1] + [(650, 0, "knock", True)]


@pytest.mark.medium
def test_a_flash_without_a_file_system_is_named(firmware: Path) -> None:
    (line,) = simulate(firmware, 1)
    assert "no file system" in line


def test_windows_get_no_made_up_period(tmp_path: Path) -> None:
    command = ["micro", write_topology(tmp_path, has_data=False), "--name=b-1", "--out=board"]
    assert "reads no sensor until you add --period" in call(*command)
    assert json.loads(Path("board/settings.json").read_text())["period_s"] is None
    Path("board/main.py").write_text("PERIOD_S = 10\n")
    assert "main.py keeps its own period" in call(*command, "--period=8.4ms")
    assert json.loads(Path("board/settings.json").read_text())["period_s"] == pytest.approx(0.0084)
    for wrong in ("50Hz", "0s"):
        with pytest.raises(ConfigError, match="--period"):
            call(*command, "--period", wrong)


def test_the_limits_of_a_pico_are_said_and_sketches_are_kept(tmp_path: Path) -> None:
    topology = write_topology(tmp_path, has_data=False)
    call("certs", topology, "--out", tmp_path / "certs")
    command = ["micro", topology, "--name=b-1", "--language=c", "--out=board"]
    command.append(f"--set=security.certs={tmp_path / 'certs'}")
    output = call(*command)
    assert "only for an ESP32" in output and "Flash Size" in output
    assert "\nurl=" in Path("board/library.properties").read_text()
    Path("board/board.ino").write_text("// mine")
    output = call(*command, "--set=edges.0.gateway.serial={b-1: cable}")
    assert "ESP32" not in output
    assert Path("board/board.ino").read_text() == "// mine"
