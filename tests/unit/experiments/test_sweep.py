"""Sweeps: all combinations, one table, and nothing is run twice."""

from __future__ import annotations

import json
import re
from contextlib import ExitStack
from html import unescape
from pathlib import Path

import numpy as np
import pytest
from markdown_it import MarkdownIt

from hierfl.config import load_config
from hierfl.experiments.table import ExperimentTable, build_sweep_table
from hierfl.experiments.trials import ExperimentTrial, TrialRegistry, make_trial
from hierfl.report.run_folders import choose_plotted_runs
from hierfl.runs.folder import claim_run_folder
from tests.support.nodes.harness import started
from tests.unit.conftest import Run


@pytest.mark.slow
def test_all_combinations_are_run_once_and_seeds_are_averaged(hierfl: Run, tree: Path) -> None:
    command = (
        "sweep",
        tree,
        "--grid",
        "algorithm.name=hier-sgd,hier-signsgd",
        "--grid",
        "seed=1,2",
        "--set",
        "algorithm.momentum=0.5",
        "--out",
        "out",
    )
    code, out, err = hierfl(*command)
    assert (code, err) == (0, "")
    assert "4/4  algorithm.name=hier-signsgd, seed=2: " in out
    rows = json.loads(Path("out/table.json").read_text())
    assert [row["setting"]["algorithm.name"] for row in rows] == ["hier-sgd", "hier-signsgd"]
    for row in rows:
        ends = [json.loads((Path("out") / run / "summary.json").read_text()) for run in row["runs"]]
        accuracy = [end["accuracy"] for end in ends]
        assert row["accuracy"]["of_seeds"] == accuracy and len(set(row["runs"])) == 2
        assert row["accuracy"]["std"] == pytest.approx(np.std(accuracy, ddof=1))
        assert row["loss"] == pytest.approx(np.mean([end["loss"] for end in ends]))
        sent = [end["bytes"]["device_up"] + end["bytes"]["device_down"] for end in ends]
        assert row["bytes"] == pytest.approx(np.mean(sent) / 3)
        config = (Path("out") / row["runs"][0] / "config.yaml").read_text()
        assert "momentum: 0.5" in config
    text = Path("out/table.md").read_text()
    assert text in out and "All with algorithm.momentum=0.5." in text
    assert "over seeds 1, 2" in text and "| algorithm.name | accuracy | loss | MB |" in text

    written = [file.stat().st_mtime_ns for file in sorted(Path("out").glob("*/summary.json"))]
    assert hierfl(*command).code == 0
    assert written == [
        file.stat().st_mtime_ns for file in sorted(Path("out").glob("*/summary.json"))
    ]
    assert json.loads(Path("out/table.json").read_text()) == rows


@pytest.mark.slow
def test_one_value_of_everything_is_one_run(hierfl: Run, tree: Path) -> None:
    assert hierfl("sweep", tree, "--set", "seed=3").code == 0
    (row,) = json.loads(Path("runs/sweep-tree/table.json").read_text())
    assert row["accuracy"]["std"] is None and row["setting"] == {}


@pytest.mark.slow
def test_a_task_without_accuracy_reports_its_loss(hierfl: Run, tree: Path) -> None:
    code, out, err = hierfl(
        "sweep",
        tree,
        "--set",
        "task=reconstruction",
        "--set",
        "model=autoencoder",
        "--grid",
        "algorithm.lr=0.001,0.002",
        "--out",
        "out",
    )
    assert (code, err) == (0, "")
    rows = json.loads(Path("out/table.json").read_text())
    assert [row["accuracy"] for row in rows] == [None, None]
    assert f"1/2  algorithm.lr=0.001: mse {rows[0]['mse']:.4g}" in out
    assert "Final loss and mse on the test set" in out
    assert "| algorithm.lr | loss | mse | MB |" in out


@pytest.mark.slow
def test_a_run_that_fails_is_a_row_without_metrics(hierfl: Run, tree: Path) -> None:
    code, out, err = hierfl(
        "sweep",
        tree,
        "--out",
        "out",
        "--set",
        "algorithm.name=hier-sgd",
        "--grid",
        "algorithm.lr=1e30,0.01",
    )
    assert (code, err) == (0, "")
    assert "algorithm.lr=1e30: failed" in out and "| 1e30 | - | - | - |" in out
    failed, done = json.loads(Path("out/table.json").read_text())
    assert failed["loss"] is None and done["loss"] > 0


def test_a_loss_that_is_not_finite_or_unknown_is_a_dash(tmp_path: Path) -> None:
    sent = {"device_up": 4, "device_down": 2, "edge_up": 0, "edge_down": 0}
    trials = []
    for seed, metric_values in (("1", {"loss": 1.0}), ("2", {"loss": None}), ("3", {})):
        trial = ExperimentTrial(load_config(None, []), tmp_path / seed, {"algorithm.lr": seed})
        trials.append(trial)
        trial.folder.mkdir()
        end = {"bytes": sent, "devices": 2, **metric_values}
        (trial.folder / "summary.json").write_text(json.dumps(end))
    table = build_sweep_table(trials)
    assert [row["loss"] for row in table.json_content] == [1.0, None, None]
    assert "| 2 | - | 3e-06 |" in table.write(tmp_path)


@pytest.mark.slow
def test_results_that_cannot_be_written_are_shown(hierfl: Run, tree: Path) -> None:
    """An example is another user's results, in a folder that one may only read."""
    command = ("sweep", tree, "--grid", "seed=1", "--out")
    Path("file").touch()
    refused = hierfl(*command, "file")
    assert refused.code == 2 and "file is, or is below, a file" in refused.err
    Path("out/table.md").mkdir(parents=True)
    code, out, err = hierfl(*command, "out")
    assert code == 1 and "| accuracy | loss | MB |" in out
    assert "error: --out: cannot write into out: Is a directory" in err


def test_the_metric_of_the_topology_has_a_column(tmp_path: Path) -> None:
    sets = ["evaluate.metric=recall", "evaluate.mode=max"]
    trial = ExperimentTrial(load_config(None, sets), tmp_path, {"algorithm.lr": "1"})
    sent = {"device_up": 4, "device_down": 2, "edge_up": 0, "edge_down": 0}
    end = {"bytes": sent, "devices": 2, "accuracy": 0.5, "loss": 1.0, "recall": 0.25}
    (tmp_path / "summary.json").write_text(json.dumps(end))
    table = build_sweep_table([trial])
    assert table.json_content[0]["recall"] == 0.25
    assert "| accuracy | loss | recall | MB |" in table.write(tmp_path)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("algorithm.lr", "expected key=value,value,..."),
        ("algorithm.lr=0.1,,0.2", "expected key=value,value,..."),
        ("edges=[{name: a, devices: 1}", "']' is missing"),
        ("edges=a}", "'}' does not close a bracket"),
        ("algorithm.momentum=0.1,2", "algorithm.momentum"),
        ("seed=2", "seed occurs twice"),
    ],
)
def test_errors_are_reported_before_anything_runs(
    hierfl: Run, tree: Path, text: str, says: str
) -> None:
    result = hierfl("sweep", tree, "--set", "seed=1", "--grid", text)
    assert result.code == 2
    assert says in result.err
    assert not Path("runs").exists()


def test_a_comma_after_set_does_not_make_an_axis(hierfl: Run, tree: Path) -> None:
    result = hierfl("sweep", tree, "--grid", "seed=1,2", "--set", "algorithm.lr=0.1,0.2")
    assert result.code == 2
    assert "algorithm.lr" in result.err
    assert not Path("runs").exists()


@pytest.mark.slow
def test_commands_at_the_same_time_share_the_work_and_one_table(tree: Path) -> None:
    sweep = ["sweep", str(tree), "--grid", "seed=1,2", "--out", "out", "--grid"]
    with ExitStack() as stack:
        rates = ("0.01", "0.002", "0.01")
        commands = [stack.enter_context(started(*sweep, f"algorithm.lr={lr}")) for lr in rates]
        for command in commands:
            _, errors = command.communicate()
            assert command.returncode == 0, errors
    rows = json.loads(Path("out/table.json").read_text())
    assert [row["setting"]["algorithm.lr"] for row in rows] == ["0.002", "0.01"]
    assert all(row["accuracy"]["std"] is not None for row in rows)
    logs = [file.read_text() for file in Path("out").glob("*/logs/run.log")]
    assert [log.count("results: ") for log in logs] == [1] * 4


def test_a_mean_is_never_over_fewer_seeds_than_the_table_says(tree: Path) -> None:
    def enlisted(lr: str, seed: str, *common: str) -> list[ExperimentTrial]:
        sets = [f"algorithm.lr={lr}", f"seed={seed}", *common]
        trial = make_trial(tree, sets, Path("out", lr), {"algorithm.lr": lr, "seed": seed})
        register = TrialRegistry(Path("out"), tree, common)
        with register.lock_and_load(), claim_run_folder(trial.config, trial.folder):
            register.add_trials([trial])
            return [*register.merge_registered_trials([trial])]

    enlisted("0.3", "1", "algorithm.momentum=0")
    assert len(enlisted("0.2", "1")) == 1, "the other one belongs to another table"
    found = enlisted("0.1", "2")
    assert [(*trial.setting.values(), trial.folder.exists()) for trial in found] == [
        ("0.1", "1", False),
        ("0.1", "2", True),
        ("0.2", "1", True),
        ("0.2", "2", False),
    ]
    assert found[0].read_failure_reason() == "the run was not started"


def test_names_stay_text_in_markdown_and_latex(tmp_path: Path) -> None:
    names = ["a|b", r"c\|d", "*e*", "_f_", "<b>g", "`h`", "&amp;", "[i](j)", "~~k~~", "[64,32]"]
    ExperimentTable({}, [{"a": 1}], ["With *l*."], names, [names[::-1]]).write(tmp_path)
    shown = MarkdownIt("commonmark").enable(["table", "strikethrough"])
    html = shown.render((tmp_path / "table.md").read_text())
    assert [*map(unescape, re.findall("<t[hd]>(.*)</t[hd]>", html))] == [*names, *names[::-1]]
    assert "<p>With *l*.</p>" in html
    assert "\n{[}64,32] & " in (tmp_path / "table.tex").read_text()


@pytest.mark.slow
def test_curves_have_the_order_of_rows_that_lack_a_seed(hierfl: Run, tree: Path) -> None:
    for seed, rate in ((1, 0.02), (2, 0.01)):
        grid = ["--grid", f"seed={seed}", "--grid", f"algorithm.lr={rate}"]
        assert hierfl("sweep", tree, *grid, "--out", "out").code == 0
    table = json.loads(Path("out/table.json").read_text())
    rates = [float(row["setting"]["algorithm.lr"]) for row in table]
    plotted, _, _ = choose_plotted_runs([Path("out")], None)
    assert [run.config.algorithm.lr for run in plotted] == rates == [0.01, 0.02]
