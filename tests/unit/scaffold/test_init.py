"""`hierfl init`: every combination is a federation that can be run; nothing is overwritten."""

from __future__ import annotations

import errno
import io
import json
import os
import shlex
import sys
from collections.abc import Callable, Iterator, Sequence
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml

from hierfl.cli.project import DATA_CHOICES, TASK_CHOICES
from hierfl.learning.data.datasets import get_dataset_source
from hierfl.learning.training.tasks import BUILTIN_TASKS
from hierfl.scaffold.samples import generate_sample_files
from hierfl.scaffold.write import TEMPLATE_FOLDER
from tests.truth.brief_adaptation import shorten_rate_trials
from tests.unit.scaffold.new_projects import made, run

IMAGES = ("classification", "reconstruction")
COMBINATIONS = [
    (data, task, machines)
    for data in ("own", "digits")
    for task in TASK_CHOICES
    for machines in ("one", "hosts")
    if data == "own" or task in IMAGES
]


@pytest.fixture(autouse=True)
def without_encoders(monkeypatch: pytest.MonkeyPatch) -> None:
    """Their packages may be installed, or not; test_encoder.py has both."""
    monkeypatch.setattr("hierfl.scaffold.data_settings.find_spec", lambda _: None)


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield tmp_path
    sys.modules.pop("task", None)


def flags(data: str, task: str, machines: str) -> list[str]:
    chosen = ["--data", data, "--task", task, "--machines", machines]
    # On several hosts, own data get secure sums, which need three devices at each edge.
    devices = "3" if (data, machines) == ("own", "hosts") else "2"
    return [*chosen, "--edges", "2", "--devices", devices]


def test_the_choices_match_the_built_ins() -> None:
    assert set(TASK_CHOICES) == set(BUILTIN_TASKS)
    assert DATA_CHOICES[:2] == ("own", "digits")
    assert [get_dataset_source(name).name for name in DATA_CHOICES[2:]] == list(DATA_CHOICES[2:])


@pytest.mark.some(2)
@pytest.mark.parametrize(("data", "task", "machines"), COMBINATIONS)
def test_every_combination_is_valid(
    data: str,
    task: str,
    machines: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    here = made(monkeypatch, *flags(data, task, machines))
    assert run("validate", "topology.yaml") == 0, capsys.readouterr().err
    assert (here / "task.py").exists() == (task == "segmentation")
    assert (here / "hosts.yaml").exists() == (machines == "hosts")
    topology = yaml.safe_load((here / "topology.yaml").read_text())
    assert topology.get("failover") == ({"after": 10} if machines == "hosts" else None)
    assert ("privacy" in topology) == ((data, machines) == ("own", "hosts"))
    devices = [name for edge in topology["edges"] for name in edge["devices"]]
    folders = sorted(path.name for path in (here / "data").glob("*")) if data == "own" else []
    assert folders == (devices if data == "own" else [])


@pytest.mark.slow
@pytest.mark.parametrize("task", TASK_CHOICES)
@pytest.mark.timeout(600)
def test_each_task_learns_and_reports_metrics(task: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The figures of the model get better, on a device's own samples."""
    shorten_rate_trials(monkeypatch)
    made(monkeypatch, *flags("own", task, "one"))
    data = ["--data", "data/device-1"]
    if task == "reconstruction":  # each device has its own scaling
        data += ["--name", "device-1"]
    losses = []
    # Only the short run adapts the model and has threads. Adapting takes longer than the rounds,
    # and threads wait for each other while other tests use the cores.
    for rounds, savings in ((1, ["adapt.steps=2"]), (12, ["adapt=null", "threads=1"])):
        keys = ["runtime=memory", f"algorithm.rounds={rounds}", *savings]
        sets = [f"--set={key}" for key in keys]
        assert run("run", "topology.yaml", "--out", f"runs/{rounds}", *sets) == 0
        lines = Path(f"runs/{rounds}/metrics.jsonl").read_text().splitlines()
        losses.append(json.loads(lines[-1])["train_loss"])
        sys.modules.pop("task", None)
        assert run("evaluate", f"runs/{rounds}", *data) == 0
    assert losses[1] < 0.8 * losses[0]
    if task != "segmentation":  # a score is one number
        assert run("evaluate", "runs/12", *data, "--out", "runs/12/scores.csv") == 0
        assert len(Path("runs/12/scores.csv").read_text().splitlines()) > 150


def test_a_built_in_set_runs_as_its_readme_says(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    here = made(monkeypatch, *flags("digits", "classification", "hosts"))
    readme = (here / "README.md").read_text()
    commands = [line.split()[1:] for line in readme.splitlines() if line.startswith("hierfl ")]
    get, validate, first, evaluate, certs, deploy, _ = commands
    for arguments in (
        get,
        validate,
        [*first, "--set", "algorithm.rounds=2"],
        evaluate,
        certs,
        [*deploy, "--units"],
    ):
        assert run(*arguments) == 0, capsys.readouterr().err
    assert "/etc/hierfl/topology.yaml" in capsys.readouterr().out


def test_nothing_is_overwritten(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("garden").mkdir()
    Path("garden/README.md").write_text("mine")
    assert run("init", "garden") == 2
    assert "garden/README.md exists already" in capsys.readouterr().err
    assert [path.name for path in Path("garden").iterdir()] == ["README.md"]
    assert Path("garden/README.md").read_text() == "mine"


@pytest.mark.medium
def test_after_a_full_disk_the_command_can_be_repeated(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def full(file: Path, content: bytes) -> None:
        file.touch()
        if file.name == "README.md":
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        file.open("wb").write(content)

    with monkeypatch.context() as disk:
        disk.setattr(Path, "write_bytes", full)
        assert run("init", "garden") == 2
    assert "cannot write into garden: No space left" in capsys.readouterr().err
    assert run("init", "garden") == 0
    assert "found" not in capsys.readouterr().out, "sample data of the first try are left"


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["garden", "--data", "nowhere"], "nowhere is not a folder with CSV files"),
        (["garden", "--data", "mnist", "--task", "regression"], "regression cannot use mnist"),
        (["garden", "--task", "clasification"], "is not one of"),
        (["garden", "--edges", "0"], "0 is not in the range"),
    ],
)
def test_mistakes_are_one_screen(
    arguments: list[str], said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run("init", *arguments) == 2
    assert said in capsys.readouterr().err
    assert not Path("garden").exists()


@pytest.mark.medium
def test_init_asks_for_missing_options_on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = []

    def answer(question: str, usual: object, **_: object) -> object:
        asked.append(question)
        return {"How many edges?": 1, "How many devices per edge?": 5}.get(question, usual)

    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr("typer.prompt", answer)
    here = made(monkeypatch, "--task", "reconstruction")
    assert len(asked) == 4
    assert len([*(here / "data").iterdir()]) == 5


def test_init_ends_without_an_answer(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO())  # as after Ctrl-D
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    assert run("init", "garden") == 130
    assert "Traceback" not in capsys.readouterr().err
    assert not Path("garden").exists()


@pytest.mark.medium
def test_the_templates_are_a_project_that_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("topology.yaml", "hosts.yaml", "README.md", "task.py"):
        Path(name).write_text((TEMPLATE_FOLDER / name).read_text())
    for task, device in product(("classification", "segmentation"), ("device-1", "device-2")):
        place = Path("data", device)
        place.mkdir(parents=True, exist_ok=True)
        for name, content in generate_sample_files(task, device).items():
            (place / name).write_bytes(content)
    assert run("validate", "topology.yaml") == 0
    quick = ["--set", "algorithm.rounds=1", "--set", "runtime=memory"]
    assert run("run", "topology.yaml", "--out", "runs/first", *quick) == 0
    own = ["--set", "task=task:Task", "--set", "data={root: 'data/{name}', partition: {kind: own}}"]
    assert run("validate", "topology.yaml", *own) == 0


@pytest.mark.medium
@pytest.mark.parametrize(
    ("name", "shown"), [("2026", "2026"), ("My Garden é", "My-Garden-e"), ("-x", "x")]
)
def test_names_that_need_quotes(
    name: str, shown: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run("init", f"./{name}", "--devices", "1", "--edges", "1") == 0
    cd = next(line for line in capsys.readouterr().out.splitlines() if line.startswith("  cd "))
    folder = shlex.split(cd)[1]
    assert not folder.startswith("-"), "an option of cd"
    monkeypatch.chdir(folder)
    assert run("validate", "topology.yaml") == 0
    assert capsys.readouterr().out.startswith(f"{shown}: ef-lion")


# -- data that are there ---------------------------------------------------------------------------


def rows(*head: str, states: Sequence[str] = ("wet", "dry")) -> str:
    """Return a CSV file with a column of each kind."""
    cells: dict[str, Callable[[int], str]] = {
        "time": lambda i: f"2026-03-01 {i // 60:02}:{i % 60:02}",
        "ts": lambda i: str(1_700_000_000 + 60 * i),
        "id": str,
        "note": lambda i: f"row {i} of {head[-1]}",
        "town": lambda i: ["Oslo", "Bergen"][i % 2],
        "state": lambda i: states[i % len(states)],
        "label": lambda i: str(i % 3),
        "Time": lambda i: f"{i // 60:02}:{i % 60:02}:00",
        "Faulty": lambda i: str(i % 5 == 0),
        "device": lambda _: "pi",
    }
    reading: Callable[[int], str] = lambda i: f"{i * 7 % 11}.5"  # noqa: E731
    lines = [[cells.get(name, reading)(i) for name in head] for i in range(60)]
    return "\n".join(",".join(line) for line in [head, *lines])


def topology_of(*arguments: str, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """Make a project, check that it runs, and return its topology."""
    assert run("init", *arguments) == 0
    monkeypatch.chdir(arguments[0])
    assert not Path("task.py").exists()
    assert run("validate", "topology.yaml") == 0
    return dict(yaml.safe_load(Path("topology.yaml").read_text()))


@pytest.mark.medium
@pytest.mark.parametrize(
    ("head", "csv", "task"),
    [
        (
            ["time", "soil", "light", "state"],
            {"target": "state", "features": ["soil", "light"]},
            "classification",
        ),
        (
            ["ts", "id", "soil", "town", "state", "note"],
            {"target": "state", "features": ["soil", "town"]},
            "classification",
        ),
        (["soil", "label", "town"], {"target": "label"}, "classification"),
        (["Datum", "soil", "light"], {}, "reconstruction"),
        (
            ["Time", "soil", "light", "device", "Faulty"],
            {"target": "Faulty", "features": ["soil", "light"]},
            "classification",
        ),
    ],
)
def test_the_label_is_found_and_what_is_no_feature(
    head: list[str], csv: dict[str, Any], task: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for device in ("pi-10", "pi-2"):
        folder = Path("garden/data", device)
        folder.mkdir(parents=True)
        (folder / "rows.csv").write_text(rows(*head))
    made = topology_of("garden", monkeypatch=monkeypatch)
    assert made["edges"] == [{"name": "edge-1", "devices": ["pi-2", "pi-10"]}]
    fillings = ("drop",) if task == "reconstruction" else ("mean", "previous-or-mean")
    missing = made["data"]["dataset"]["csv"].pop("missing")
    assert missing in fillings
    if missing == "previous-or-mean":
        csv = csv | {"max_gap": 4}
    assert (made["task"], made["data"]["dataset"]) == (task, {"csv": csv})
    assert made["data"]["root"] == "data/{name}"
    text = Path("topology.yaml").read_text()
    for name in {"time", "ts", "id", "note", "Time", "device"} & {*head}:
        assert f"# `{name}` is left out: " in text


@pytest.mark.medium
def test_files_in_one_folder_are_shared_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "my data").mkdir()
    for name in ("JAN.CSV", "FEB.CSV"):
        (tmp_path / "my data" / name).write_text(rows("time", "soil", "light", "state"))
    given = ["garden", "--data", "my data", "--edges", "1", "--devices", "2"]
    made = topology_of(*given, monkeypatch=monkeypatch)
    assert made["data"]["root"] == str(tmp_path / "my data")
    assert made["data"]["partition"] == {"kind": "iid"}
    assert made["edges"][0]["devices"] == ["device-1", "device-2"]


def test_texts_images_and_arrays(monkeypatch: pytest.MonkeyPatch) -> None:
    image = pytest.importorskip("PIL.Image")
    here, formats = Path.cwd(), {}
    for device in ("a", "b"):
        for kind in ("texts", "images", "arrays"):
            (here / kind / "data" / device).mkdir(parents=True)
        (here / "texts/data" / device / "one.txt").write_text("to be or not to be, " * 30)
        for i, label in enumerate(("cat", "dog") * 2):
            (here / "images/data" / device / label).mkdir(exist_ok=True)
            file = here / "images/data" / device / label / f"{i}.jpg"
            image.new("RGB", (40 + i, 30), (60 * i, 9, 9)).save(file)
        inputs = np.random.default_rng(1).random((20, 5))
        np.savez(here / "arrays/data" / device / "all.npz", inputs=inputs, y=np.arange(20) % 2)
    for kind in ("texts", "images", "arrays"):
        monkeypatch.chdir(here)
        made = topology_of(kind, monkeypatch=monkeypatch)
        formats[kind] = made["task"], made["data"]["dataset"]
    assert formats == {
        "texts": ("next-token", {"text": {}}),
        "images": ("classification", {"images": {}}),
        "arrays": ("classification", {"npz": {"inputs": "inputs"}}),
    }


@pytest.mark.parametrize(
    ("targets", "task"),
    [([0.5, 2], "regression"), ([0.0, 1], "classification"), (["a", "b"], "classification")],
)
def test_arrays_whose_targets_have_fractions_get_a_regression(targets, task, monkeypatch) -> None:
    Path("arrays").mkdir()
    np.savez("arrays/all.npz", x=np.random.default_rng(1).random((20, 5)), y=targets * 10)
    assert topology_of("arrays", monkeypatch=monkeypatch)["task"] == task


def test_fractions_count_in_any_row_of_any_file(monkeypatch) -> None:
    Path("arrays").mkdir()
    for name, last in (("1", 0), ("2", 0.5)):
        inputs = np.random.default_rng(int(name)).random((1500, 5))
        np.savez(f"arrays/{name}.npz", x=inputs, y=[0.0, 1] * 749 + [0, last])
    assert topology_of("arrays", monkeypatch=monkeypatch)["task"] == "regression"


def test_arrays_named_x_and_y_are_chosen_whatever_their_size(monkeypatch) -> None:
    Path("arrays").mkdir()
    inputs = np.random.default_rng(1).random((20, 1), np.float32)
    np.savez("arrays/all.npz", x=inputs, y=np.arange(20, dtype="i1") % 2, t=np.arange(20) / 8)
    made = topology_of("arrays", monkeypatch=monkeypatch)
    assert (made["task"], made["data"]["dataset"]) == ("classification", {"npz": {}})


@pytest.mark.parametrize("labelled", [True, False])
def test_files_for_training_and_for_evaluation(
    labelled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("garden").mkdir()
    Path("garden/train.csv").write_text(rows("soil", "light", "state"))
    test_columns = ["soil", "light", "state"] if labelled else ["soil", "light"]
    Path("garden/test.csv").write_text(rows(*test_columns))
    data = topology_of("garden", monkeypatch=monkeypatch)["data"]
    held_out = {"test": "test.csv"} if labelled else {}
    csv = {"files": "train.csv", **held_out, "target": "state", "missing": "mean"}
    assert data["dataset"] == {"csv": csv}
    assert ("validation" in data) != labelled


def test_a_folder_that_cannot_name_a_device(capsys: pytest.CaptureFixture[str]) -> None:
    Path("garden/data/pi 1").mkdir(parents=True)
    Path("garden/data/pi 1/rows.csv").write_text(rows("soil", "state"))
    assert run("init", "garden") == 2
    assert "Rename the folder, for example to pi-1." in capsys.readouterr().err


@pytest.mark.some(1)
@pytest.mark.parametrize("line_break", ["\u2028", "\u2029", "\x85", "\x1b"], ids=ascii)
def test_names_of_columns_and_classes_stay_in_their_comments(
    line_break: str, capsys: pytest.CaptureFixture[str]
) -> None:
    name = f"a{line_break}seed: 7{line_break}#"
    rows = [f"{i % 7},,{[name, 'b'][i % 2]}\n" for i in range(40)]
    Path("data/pi").mkdir(parents=True)
    Path("data/pi/log.csv").write_text(f"u,{name},label\n" + "".join(rows), encoding="utf-8")
    assert run("init", "garden", "--data", "data") == 0
    text = Path("garden/topology.yaml").read_text(encoding="utf-8")
    keys = [
        "name",
        "task",
        "model",
        "data",
        "algorithm",
        "evaluate",
        "include_files",
        "edges",
        "adapt",
        "ask_privacy",
    ]
    assert [*yaml.safe_load(text)] == keys
    assert text.count(ascii(line_break).strip("'")) == 4
    assert run("validate", "garden/topology.yaml") == 0
    assert line_break not in capsys.readouterr().out


def test_a_topology_that_reads_otherwise_than_meant_is_not_written(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("hierfl.scaffold.write.format_yaml_comment", lambda *_, **__: "seed: 7\n")
    assert run("init", "garden") == 1
    assert "would not be read back as intended" in capsys.readouterr().err
    assert not [path for path in Path("garden").rglob("*") if path.is_file()]
