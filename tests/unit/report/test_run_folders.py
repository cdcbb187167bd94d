"""`hierfl report` and `hierfl plot` take a folder of named or numbered runs for these runs."""

from __future__ import annotations

from pathlib import Path

import pytest

from hierfl.report.plot import build_runs_panel
from hierfl.report.run_folders import choose_plotted_runs
from hierfl.report.run_groups import label_seed_groups
from tests.unit.conftest import Run
from tests.unit.run_folders import write_run


@pytest.fixture(autouse=True)
def work_in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def write_fetched_folder(folder: Path) -> None:
    """Write a start that has failed, two finished runs, and a node's model."""
    failed = write_run(folder / "1", [0.0], "algorithm.lr=0.001")
    (failed / "summary.json").unlink()
    (failed / "metrics.jsonl").unlink()
    write_run(folder / "2", [0.25, 0.5], "algorithm.lr=0.01")
    write_run(folder / "10", [0.5, 0.75], "algorithm.lr=0.1")
    (folder / "nodes" / "pi-1").mkdir(parents=True)


def test_a_folder_of_named_runs_has_the_report_of_these_runs(hierfl: Run) -> None:
    write_run(Path("runs/first"), [0.5])
    write_run(Path("runs/second"), [0.75])
    write_fetched_folder(Path("runs/garden"))
    Path("runs/tool").mkdir()
    Path("runs/tool/config.yaml").write_text("not: a topology")
    assert hierfl("report", "runs").code == 0
    assert hierfl("report", "runs/first", "runs/garden", "runs/second").code == 0
    text = Path("runs/report.html").read_text(encoding="utf-8")
    assert "5 runs side by side" in text
    assert text == Path("report.html").read_text(encoding="utf-8")


def test_a_fetched_folder_is_plotted_without_its_failed_start() -> None:
    write_fetched_folder(Path("out"))
    runs, column, notes = choose_plotted_runs([Path("out")], None)
    curves = build_runs_panel(label_seed_groups(runs), "round", column).curves
    assert [(curve.label, [*curve.ys]) for curve in curves] == [
        ("2: algorithm.lr=0.01", [0.25, 0.5]),
        ("10: algorithm.lr=0.1", [0.5, 0.75]),
    ]
    assert notes == [f"{Path('out/1')} is not drawn: it has no accuracy"]


@pytest.mark.medium
def test_the_command_plots_a_fetched_folder_and_refuses_what_it_cannot_draw(hierfl: Run) -> None:
    write_fetched_folder(Path("out"))
    assert hierfl("plot", "out", "--out", "figure.svg").code == 0
    assert "10: algorithm.lr=0.1" in Path("figure.svg").read_text(encoding="utf-8")
    assert "has no column 'acuracy'" in hierfl("plot", "out", "--y", "acuracy").err
    assert "has no column 'accuracy'" in hierfl("plot", "out/1", "out/2").err
    assert "is not a run folder" in hierfl("plot", "out/nodes").err
