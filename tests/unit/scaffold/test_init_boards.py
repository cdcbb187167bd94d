"""`hierfl init --boards` writes a topology that boards can read and finish in minutes."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from hierfl.config import load_config
from hierfl.config.boards import BOARD_TASKS, list_boards
from tests.manual.pages import ROOT
from tests.support.boards.boards import write_gestures
from tests.unit.scaffold.new_projects import made, run


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def write_tables(table: pd.DataFrame, **options: str) -> None:
    for i, name in enumerate(("pico-1", "pico-2")):
        Path("rows", name).mkdir(parents=True)
        part = table[i * len(table) // 2 :][: len(table) // 2]
        part.round(3).to_csv(f"rows/{name}/log.csv", index=False, **options)


def make_table(columns: int, rows: int = 200) -> pd.DataFrame:
    table = pd.DataFrame(np.random.default_rng(0).normal(size=(rows, columns))).add_prefix("x")
    return table.assign(label=np.where(table["x0"] > 0, "wet", "dry"))


def validate(capsys: pytest.CaptureFixture[str]) -> int:
    """Return the minutes that `validate` expects for a Pico W."""
    assert run("validate", "topology.yaml") == 0, capsys.readouterr().err
    (minutes,) = re.findall(r"on a Pico W, .* the run (\d+) minute", capsys.readouterr().out)
    return int(minutes)


@pytest.mark.parametrize("task", BOARD_TASKS)
def test_the_examples_of_each_task_suit_boards(task, monkeypatch, capsys) -> None:
    made(monkeypatch, "--boards", "--task", task, "--devices", "1")
    assert validate(capsys) <= 2
    assert list_boards(load_config(Path("topology.yaml")).tree) == ["device-1", "device-2"]


@pytest.mark.medium
def test_words_are_left_out_and_many_columns_get_a_smaller_model(monkeypatch, capsys) -> None:
    table = make_table(220, 100)
    table.insert(0, "wind", np.random.default_rng(1).choice(["north", "south"], len(table)))
    write_tables(table)
    made(monkeypatch, "--boards", "--data", "rows")
    assert "wind (boards read only numbers)" in capsys.readouterr().out
    validate(capsys)
    assert load_config(Path("topology.yaml")).model == {"mlp": {"hidden": [8]}}


@pytest.mark.medium
def test_vibrations_get_statistics_of_windows(monkeypatch, capsys) -> None:
    is_worn = np.tile(np.repeat([False, True], 400), 4)
    angles = np.cumsum(np.where(is_worn, 1.3, 0.5))
    noise = np.random.default_rng(0).normal(0, 0.1, (3, len(angles)))
    axes = {f"acc_{axis}": np.sin(angles + i) + noise[i] for i, axis in enumerate("xyz")}
    write_tables(pd.DataFrame(axes).assign(label=np.where(is_worn, "worn", "new")))
    made(monkeypatch, "--boards", "--data", "rows")
    assert validate(capsys) <= 10
    assert load_config(Path("topology.yaml")).model_name == "statistics"


@pytest.mark.medium
def test_the_readme_leads_from_a_trial_to_a_board_s_folder(monkeypatch, capsys) -> None:
    here = made(monkeypatch, "--boards", "--machines", "hosts", "--devices", "1", "--privacy=none")
    commands = re.findall("^hierfl (.*)", (here / "README.md").read_text(), re.M)
    for command in commands:
        if "--apply" not in command:  # with --units, no host is asked
            options = ["--units"] if command.startswith("deploy") else []
            assert run(*shlex.split(command), *options) == 0, capsys.readouterr().err
    assert "device" not in (here / "hosts.yaml").read_text()
    settings = json.loads((here / "board/settings.json").read_text())
    assert (settings["host"], settings["port"], settings["tls"]) == ("192.0.2.2", 4702, True)


@pytest.mark.some(2)
@pytest.mark.parametrize(
    ("options", "words"),
    [
        (["--data", "digits"], "a folder of CSV files"),
        (["--task", "next-token"], "a folder of CSV files"),
        (["--privacy", "secure-sum"], "secure sums do not work on boards"),
        (["--privacy", "sign-dp", "--epsilon", "4"], "privacy: should not be set"),
    ],
)
def test_what_boards_cannot_do_leaves_no_file(options, words, capsys) -> None:
    assert run("init", "garden", "--boards", *options) == 2
    assert words in capsys.readouterr().err
    assert not [path for path in Path().rglob("*") if path.is_file()]


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_boards_learn_the_examples(monkeypatch) -> None:
    made(monkeypatch, "--boards", "--edges", "1", "--devices", "3")
    assert run("run", "topology.yaml", "--out", "first") == 0
    assert (Path("first/checkpoints/device-1.board") / "model.bin").exists()
    last_round = json.loads(Path("first/metrics.jsonl").read_text().splitlines()[-1])
    assert last_round["accuracy"] > 0.85


@pytest.mark.medium
@pytest.mark.parametrize("pattern", ["{name}.{take}.csv", "{name}/{take}.csv"])
@pytest.mark.parametrize("owners", [("pico-1", "pico-2"), ("",)])
def test_a_file_or_a_folder_for_each_gesture(pattern, owners, monkeypatch, capsys) -> None:
    for seed, owner in enumerate(owners):
        write_gestures(Path("rows", owner), pattern, seed, 4 // len(owners))
    recorded = sorted(file.read_bytes() for file in Path("rows").rglob("*.csv"))
    options = ["--boards", "--data", "rows", "--edges", "1"]
    if not any(owners):
        options += ["--task", "classification"]
        assert run("init", "many", *options, "--devices", "5") == 2
        assert "has 4 for 5 boards" in capsys.readouterr().err
        options += ["--devices", "2"]
    made(monkeypatch, *options)
    validate(capsys)
    config = load_config(Path("topology.yaml"))
    first, second = ([*config.data_root(name).rglob("*.csv")] for name in list_boards(config.tree))
    assert len(first) == len(second)
    assert sorted(file.read_bytes() for file in first + second) == recorded


@pytest.mark.medium
def test_the_data_of_the_alarms_example(monkeypatch, capsys) -> None:
    subprocess.run([sys.executable, ROOT / "examples/alarms/make_data.py"], check=True)
    made(monkeypatch, "--boards", "--data", "data", "--task", "reconstruction")
    validate(capsys)
    assert load_config(Path("topology.yaml")).data.dataset.csv.anomaly_label == "fault"
    assert "recent_rows" not in Path("topology.yaml").read_text()
