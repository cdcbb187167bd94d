"""An earlier release refuses a model that this one writes, or gives the same answers with it."""

from __future__ import annotations

import csv
import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

import hierfl
from hierfl.cli import main
from hierfl.config.stored_reading import read_stored_config
from hierfl.learning.inference import export
from hierfl.runs.model_folder import RUN_INFO_KEYS
from tests.released.history import COMMITS, unpack_release

HERE = Path(__file__).parent
STORED = {
    "recent-past": HERE / "0a630696/07-stored-models/models/alarms",
    "local-clock": HERE / "0a630696/07-stored-models/models/forecast",
    "alarms": HERE / "1aacf4de/07-stored-models/models/alarms",
    "forecast": HERE / "1aacf4de/07-stored-models/models/forecast",
    "adapted": HERE / "1aacf4de/07-stored-models/models/adapted",
}
READ_BY = {
    "1aacf4de": {"alarms", "forecast", "adapted"},
    "0a630696": {"alarms", "forecast", "adapted", "local-clock"},
    "73caa65e": {"alarms", "forecast", "adapted", "local-clock", "recent-past"},
    "d4f9bb24": {"alarms", "forecast", "adapted", "local-clock", "recent-past"},
    "ce81d056": {"alarms", "forecast", "adapted", "local-clock", "recent-past"},
    "d77c58e0": {"alarms", "forecast", "adapted", "local-clock", "recent-past"},
    "f0fd1e17": {"alarms", "forecast", "adapted", "local-clock", "recent-past"},
    "258eee9f": {"alarms", "forecast", "adapted", "local-clock", "recent-past"},
}
"""The models that a release must still read. It must refuse the others."""

PREDICT = """
import sys
from hierfl.cli import main
for model in sys.argv[1:]:
    try:
        main(["predict", model, f"{model}.csv", "--out", f"{model}.earlier.csv"])
    except SystemExit as end:
        assert end.code in (0, 2), model
"""


def export_again(name: str, folder: Path) -> None:
    """Write a stored model as this release does, with the graph that it had, beside its rows."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(export, "_write_onnx_graph", lambda *_: None)  # which takes seconds
        export.export_model(hierfl.load_model(STORED[name]), folder / name)
    for graph in STORED[name].glob("*.onnx"):
        shutil.copy(graph, folder / name)
    shutil.copy(STORED[name].parents[1] / "new.csv", folder / f"{name}.csv")


def read_rows(file: Path) -> list[dict[str, object]]:
    def parse(cell: str) -> object:
        try:
            return float(cell)
        except ValueError:
            return cell

    rows = csv.DictReader(file.read_text(encoding="utf-8-sig").splitlines())
    return [{column: parse(cell) for column, cell in row.items()} for row in rows]


def predict(model: Path, rows: Path, out: Path) -> list[dict[str, object]]:
    with pytest.raises(SystemExit, match="0"):
        main(["predict", str(model), str(rows), "--out", str(out)])
    return read_rows(out)


@pytest.mark.parametrize(("name", "number"), [("recent-past", 5), ("alarms", 4)])
def test_only_a_model_that_follows_the_recent_past_has_format_5(
    name: str, number: int, tmp_path: Path
) -> None:
    export_again(name, tmp_path)
    assert json.loads((tmp_path / name / "model.json").read_text())["format"] == number
    assert read_stored_config(tmp_path / name)["format"] == 4  # for `start_from`
    rows = tmp_path / f"{name}.csv"
    expected = predict(STORED[name], rows, tmp_path / "stored.csv")
    assert predict(tmp_path / name, rows, tmp_path / "exported.csv") == expected


def test_no_key_of_a_model_is_added_without_a_thought_for_its_format() -> None:
    """Earlier releases ignore a new one; see `hierfl.config.formats`, and add it to `STORED`."""
    assert {*RUN_INFO_KEYS} == {
        *("repeated", "round", "metrics", "model_sha256", "holds", "guarded_classes"),
        *("adaptation", "threshold", "alarm_warning", "anomaly_scorer", "descent"),
    }
    stored = json.loads((STORED["recent-past"] / "model.json").read_text())["anomaly_scorer"]
    written = hierfl.load_model(STORED["recent-past"]).alarms.to_run_info()["anomaly_scorer"]
    assert written.keys() == stored.keys()
    assert written["recent_past"].keys() == stored["recent_past"].keys()


@pytest.mark.system
@pytest.mark.slow(cases=None)
@pytest.mark.timeout(600)
@pytest.mark.parametrize("commit", COMMITS[1:])  # 0.1.0 has no model folders
def test_an_earlier_release_refuses_a_model_or_gives_the_same_answers(
    commit: str, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    for name in STORED:
        export_again(name, tmp_path)
    done = subprocess.run(
        [unpack_release(commit, tmp_path_factory).python, "-c", PREDICT, *STORED],
        cwd=tmp_path,
        env={key: value for key, value in os.environ.items() if key != "PYTHONPATH"},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    if "recent-past" not in READ_BY.get(commit, ()):
        assert f"has format 5 of hierfl {hierfl.__version__}" in " ".join(done.stderr.split())
    answered = {name for name in STORED if (tmp_path / f"{name}.earlier.csv").exists()}
    assert answered == READ_BY.get(commit, set()), done.stderr
    for name in answered:
        present = predict(tmp_path / name, tmp_path / f"{name}.csv", tmp_path / f"{name}.now.csv")
        for row, wanted in zip(read_rows(tmp_path / f"{name}.earlier.csv"), present, strict=True):
            for column, cell in row.items():
                close = pytest.approx(cell, 1e-4, 1e-6) if isinstance(cell, float) else cell
                assert wanted[column] == close, (name, row)
