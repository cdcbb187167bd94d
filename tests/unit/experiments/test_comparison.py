"""Algorithms side by side: what is in the table, and that no run is made twice."""

from __future__ import annotations

import csv
import json
import re
import sys
import textwrap
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml

from hierfl.api.run import load_run as load_finished
from hierfl.config import Config, load_config, make_config
from hierfl.errors import ConfigError
from hierfl.experiments import comparison
from hierfl.experiments.assign import build_assignment_problem
from hierfl.experiments.comparison import (
    Comparison,
    check_table_keeps_results,
    choose_default_splits,
    compare,
    plan_trials,
    resolve_partitions,
)
from hierfl.experiments.table import build_comparison_table
from hierfl.experiments.trials import ExperimentTrial, filter_trials, make_folder_name, make_trial
from hierfl.report.plot import align_seed_curves
from hierfl.report.run_folders import choose_plotted_runs
from hierfl.runs.results import Metrics, RunResult, load_run_result
from tests.support.nodes.harness import TINY_DATASET, TINY_FOLDER
from tests.unit.conftest import Run

BOTH = "hier-signsgd,hier-sgd"


@pytest.fixture
def tree(tree: Path) -> Path:
    """The same samples from files: a trial takes longer if it has a loader of the user's."""
    keys = yaml.safe_load(tree.read_text())
    keys["data"] = {"dataset": yaml.safe_load(TINY_DATASET), "root": str(TINY_FOLDER)}
    tree.write_text(yaml.safe_dump(keys))
    return tree


def summary(folder: Path) -> dict[str, Any]:
    found: dict[str, Any] = json.loads((folder / "summary.json").read_text())
    return found


@pytest.mark.slow
def test_the_table_matches_the_results_of_the_runs(hierfl: Run, tree: Path) -> None:
    code, out, err = hierfl(
        "compare",
        tree,
        "--algorithms",
        BOTH,
        "--seeds",
        "1,2,5",
        "--splits",
        "iid,inter",
        "--out",
        "out",
        "--set",
        "algorithm.momentum=0.5",
    )
    assert (code, err) == (0, "")
    assert "12/12  hier-sgd, inter, seed 5: " in out
    numbers = json.loads(Path("out/table.json").read_text())
    assert numbers["splits"]["inter"] == {"kind": "shards", "classes": 2}  # there are no more
    assert numbers["seeds"] == [1, 2, 5]
    d = numbers["parameters"]
    for name, row in numbers["algorithms"].items():
        for split, cell in row["accuracy"].items():
            runs = [Path("out") / f"{name}-{split}-{seed}" for seed in (1, 2, 5)]
            accuracy = [summary(run)["accuracy"] for run in runs]
            assert cell["of_seeds"] == accuracy
            assert cell["mean"] == pytest.approx(np.mean(accuracy))
            assert cell["std"] == pytest.approx(np.std(accuracy, ddof=1))
            assert all("momentum: 0.5" in (run / "config.yaml").read_text() for run in runs)
    bits = {name: row["bits_up"] for name, row in numbers["algorithms"].items()}
    assert bits == {"hier-signsgd": pytest.approx(8 * -(-d // 8) / d), "hier-sgd": 32}
    text = Path("out/table.md").read_text()
    assert text in out
    lines = list(csv.DictReader(Path("out/table.csv").read_text().splitlines()))
    assert [(line["algorithm"], line["split"]) for line in lines] == [
        (name, split) for name in BOTH.split(",") for split in ("iid", "inter")
    ]
    assert int(lines[0]["round_steps"]) == numbers["algorithms"]["hier-signsgd"]["round_steps"]
    plotted, _, _ = choose_plotted_runs([Path("out")], None)
    assert [*dict.fromkeys(run.config.algorithm.name for run in plotted)] == BOTH.split(",")
    signs = numbers["algorithms"]["hier-signsgd"]["accuracy"]["iid"]
    assert f"| {100 * signs['mean']:.1f} ± {100 * signs['std']:.1f} |" in text
    assert len({line.count("|") for line in text.splitlines() if "|" in line}) == 1
    assert float(lines[0]["accuracy"]) == signs["mean"]
    shown = rf"& {100 * signs['mean']:.1f} $\pm$ {100 * signs['std']:.1f} &"
    assert shown in Path("out/table.tex").read_text()


@pytest.mark.slow
def test_data_may_stay_as_the_topology_has_them(hierfl: Run, tree: Path) -> None:
    """The picture has those rounds that were evaluated."""
    sets = ["data.partition={kind: shards, classes: 2}", "evaluate.every=2", "algorithm.rounds=3"]
    options = [part for text in sets for part in ("--set", text)]
    code, _, err = hierfl(
        "compare",
        tree,
        "--algorithms",
        "hier-sgd",
        "--seeds",
        "1",
        "--splits",
        "topology",
        "--out",
        "out",
        *options,
    )
    assert (code, err) == (0, "")
    numbers = json.loads(Path("out/table.json").read_text())
    assert numbers["splits"] == {"topology": {"kind": "shards", "classes": 2}}
    assert "| rounds | accuracy | bits up |" in Path("out/table.md").read_text()
    (trial,) = plan_trials(tree, sets, ["hier-sgd"], ["topology"], ["1"], Path("out"))
    assert align_seed_curves([load_run_result(trial.folder)], "steps", "accuracy")[0].tolist() == [
        6,
        9,
    ]


@pytest.mark.slow
def test_variants_of_one_algorithm_have_settings_of_their_own(hierfl: Run, tree: Path) -> None:
    variants = "hier-fedavg{local_steps=2,rounds=3,downlink.codec=sign},hier-fedavg{lr=0.05}"
    command = (
        "compare",
        tree,
        "--algorithms",
        variants,
        "--seeds",
        "1",
        "--splits",
        "iid",
        "--out",
        "out",
        "--set",
        "algorithm.lr=0.3",
    )
    code, out, err = hierfl(*command)
    assert (code, err) == (0, "")
    numbers = json.loads(Path("out/table.json").read_text())
    first, second = numbers["algorithms"].values()
    assert list(numbers["algorithms"])[1] == "hier-fedavg{lr=0.05}"
    assert (first["lr"], first["rounds"], second["lr"], second["rounds"]) == (0.3, 3, 0.05, 2)
    assert "| `hier-fedavg{lr=0.05}` | 0.05 | 2 x 3 |" in out
    d = numbers["parameters"]
    # 9 ballots and 6 decisions in float32, and 3 signs with scales of 4 tensors.
    assert first["bytes"] == 4 * d * (9 + 6) + 3 * (-(-d // 8) + 16)
    assert first["bits_up"] == 32


@pytest.mark.slow
def test_finished_runs_are_skipped_and_interrupted_ones_are_run(hierfl: Run, tree: Path) -> None:
    command = (
        "compare",
        tree,
        "--algorithms",
        "hier-signsgd",
        "--splits",
        "iid,dir",
        "--out",
        "out",
        "--seeds",
    )
    assert hierfl(*command, "1").code == 0
    done, cut = Path("out/hier-signsgd-iid-1"), Path("out/hier-signsgd-dir-1")
    before, table_before = summary(cut), Path("out/table.json").read_text()
    written = (done / "summary.json").stat().st_mtime_ns
    assert "accuracy" in (done / "logs" / "run.log").read_text()
    (cut / "summary.json").unlink()
    (cut / "metrics.jsonl").write_text('{"round": 1, "steps"')
    assert hierfl(*command, "1").code == 0
    assert (done / "summary.json").stat().st_mtime_ns == written
    assert summary(cut)["model_sha256"] == before["model_sha256"]
    assert Path("out/table.json").read_text() == table_before

    all_written = [run.stat().st_mtime_ns for run in Path("out").glob("*/summary.json")]
    assert hierfl(*command, "1").code == 0
    assert all_written == [run.stat().st_mtime_ns for run in Path("out").glob("*/summary.json")]
    other = hierfl(*command, "1", "--set", "algorithm.lr=0.5")
    assert other.code == 2
    assert "differs from this run's configuration" in other.err


def test_a_run_of_the_same_configuration_counts_whatever_its_text(tmp_path: Path) -> None:
    """The stored configuration has an earlier format, and lacks most keys."""
    topology = tmp_path / "topology.yaml"
    topology.write_text("""
        name: earlier
        model: mlp
        data: {dataset: digits}
        algorithm: {edge_steps: 3, rounds: 2, batch_size: 16}
        edges: [{name: east, devices: 1}, {name: west, devices: 1}]
    """)
    folder = tmp_path / "out/1"
    folder.mkdir(parents=True)
    stored = f"format: 4\nreach: {{}}\nruntime: memory{textwrap.dedent(topology.read_text())}"
    (folder / "config.yaml").write_text(stored)
    (folder / "summary.json").touch()
    assert make_trial(topology, [], folder, {}).is_done
    with pytest.raises(ConfigError, match=r"configuration:\n  seed is 2, was 1\n"):
        make_trial(topology, ["seed=2"], folder, {})


def test_a_table_of_other_arguments_is_not_replaced(tmp_path: Path) -> None:
    earlier = {"algorithms": {"hier-sgd": {}}, "splits": {"iid": {}}, "seeds": [1, 2]}
    file = tmp_path / "table.json"
    file.write_text(json.dumps(earlier))
    for algorithms, splits, seeds, lost in (
        (["hier-signsgd"], ["iid"], ["1", "2"], "--algorithms hier-sgd"),
        (["hier-sgd"], ["dir"], ["1", "2"], "--splits iid"),
        (["hier-sgd"], ["iid"], ["2"], "--seeds 1"),
    ):
        with pytest.raises(ConfigError, match=f"also has results for {lost}, "):
            check_table_keeps_results(file, {}, algorithms=algorithms, splits=splits, seeds=seeds)
    check_table_keeps_results(
        file, {}, algorithms=["hier-sgd", "ef-lion"], splits=["iid"], seeds=["1", "2"]
    )


@pytest.mark.slow
def test_runs_side_by_side_are_the_same_and_their_errors_arrive(hierfl: Run, tree: Path) -> None:
    command = ("compare", tree, "--algorithms", BOTH, "--seeds", "1")
    assert hierfl(*command, "--splits", "iid", "--out", "one").code == 0
    assert hierfl(*command, "--splits", "iid", "--out", "two", "--jobs", "2").code == 0
    for name in ("hier-signsgd-iid-1", "hier-sgd-iid-1"):
        first_run, second_run = (summary(Path(folder) / name) for folder in ("one", "two"))
        assert first_run["model_sha256"] == second_run["model_sha256"]
    failed = hierfl(
        *command, "--splits", "dir", "--out", "no", "--jobs", "2", "--set", "edges.0.devices=600"
    )
    assert failed.code == 2
    assert re.match(r"error: run hier-\w+-dir-1 ended with exit code 2; the end of", failed.err)
    assert "  | error: data.partition: dirichlet leaves" in failed.err


@pytest.mark.slow
def test_without_matplotlib_there_is_a_table(
    hierfl: Run, tree: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "matplotlib.figure", None)
    command = ("compare", tree, "--algorithms", "hier-signsgd", "--splits", "iid", "--seeds", "3")
    code, out, _ = hierfl(*command)
    assert code == 0
    assert "pip install 'hierfl[plots]'" in out
    assert "seed 3." in Path("runs/compare-tree/table.md").read_text()
    assert not Path("runs/compare-tree/accuracy.png").exists()

    monkeypatch.undo()
    pytest.importorskip("matplotlib")
    monkeypatch.chdir(tree.parent)
    assert "picture: " in hierfl(*command).out
    assert Path("runs/compare-tree/accuracy.png").read_bytes().startswith(b"\x89PNG")
    assert Path("runs/compare-tree/accuracy.pdf").read_bytes().startswith(b"%PDF")


@pytest.mark.slow
def test_the_curves_end_where_the_runs_do(hierfl: Run, tree: Path) -> None:
    splits, seeds = ["iid"], ["1", "2"]
    assert (
        hierfl(
            "compare",
            tree,
            "--algorithms",
            BOTH,
            "--splits",
            "iid",
            "--seeds",
            "1,2",
            "--out",
            "out",
        ).code
        == 0
    )
    trials = plan_trials(tree, [], BOTH.split(","), splits, seeds, Path("out"))
    numbers = build_comparison_table(trials).json_content
    for name, row in numbers["algorithms"].items():
        runs = [load_run_result(trial.folder) for trial in filter_trials(trials, algorithm=name)]
        assert align_seed_curves(runs, "steps", "accuracy")[0].tolist() == [3, 6]
        sent, accuracy = align_seed_curves(runs, "bytes", "accuracy")
        assert accuracy[:, -1].tolist() == row["accuracy"]["iid"]["of_seeds"]
    # Of `hier-sgd`, a round has 3 gradients up, 2 means down and, but for the first, a change.
    assert sent.tolist() == [4 * numbers["parameters"] * count for count in (5, 11)]


def test_data_are_divided_by_classes_whatever_the_task_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("of_numbers.py").write_text(
        "import torch\ndef load():\n    x = torch.randn(40, 3)\n    return ((x, x[:, :1]),) * 2\n"
    )
    edges = [{"name": "e", "devices": 2}]

    def config(task: str, data: str) -> Config:
        return make_config({"task": task, "data": {"dataset": data}, "edges": edges})

    found = resolve_partitions(config("reconstruction", "digits"), ["inter"])
    assert found == {"inter": {"kind": "disjoint"}}
    numbers = config("regression", "of_numbers:load")
    assert resolve_partitions(numbers, ["iid"]) == {"iid": {"kind": "iid"}}
    assert choose_default_splits(numbers) == ["topology"]
    assert choose_default_splits(config("reconstruction", "digits")) == ("iid", "dir", "inter")
    with pytest.raises(ConfigError, match="--splits: the splits dir and inter need data with"):
        resolve_partitions(numbers, ["iid", "dir"])
    with pytest.raises(ConfigError, match="devices are assigned by their classes"):
        build_assignment_problem(numbers)


@pytest.mark.slow
def test_a_task_without_accuracy_is_compared_by_its_main_metric(hierfl: Run, tree: Path) -> None:
    code, out, err = hierfl(
        "compare",
        tree,
        "--algorithms",
        "hier-signsgd",
        "--splits",
        "topology",
        "--seeds",
        "1,2",
        "--set",
        "task=reconstruction",
        "--set",
        "model=autoencoder",
        "--set",
        "data={dataset: 'tests.support.samples.tiny:load'}",
        "--out",
        "out",
    )
    assert (code, err) == (0, "")
    (row,) = json.loads(Path("out/table.json").read_text())["algorithms"].values()
    losses = [summary(Path(f"out/hier-signsgd-topology-{seed}"))["loss"] for seed in (1, 2)]
    assert row["loss"]["topology"]["of_seeds"] == losses and "accuracy" not in row
    assert f"seed 2: mse {losses[1]:.4g}" in out and "Final mse on the test set" in out
    assert f"| {np.mean(losses):.4g} ± {np.std(losses, ddof=1):.2g} |" in out


@pytest.mark.slow
def test_a_run_that_diverges_does_not_end_the_comparison(hierfl: Run, tree: Path) -> None:
    algorithms = "hier-sgd{lr=1e30},hier-signsgd"
    code, out, err = hierfl(
        "compare",
        tree,
        "--algorithms",
        algorithms,
        "--seeds",
        "1",
        "--splits",
        "iid",
        "--out",
        "out",
    )
    assert (code, err) == (0, "")
    assert "1/2  hier-sgd{lr=1e30}, iid, seed 1: failed" in out
    assert "| `hier-sgd{lr=1e30}` | 1e+30 | - | - | - | - |" in out
    assert "\nNo results for `hier-sgd_lr=1e30_-iid-1`: east: no device of east could vote" in out
    numbers = json.loads(Path("out/table.json").read_text())
    assert [*numbers["failed"]] == ["hier-sgd_lr=1e30_-iid-1"]
    assert numbers["algorithms"]["hier-signsgd"]["accuracy"]["iid"]["mean"] > 0


def ended(
    folder: Path, algorithm: str, sets: Sequence[str], **figures: float | None
) -> ExperimentTrial:
    """Return a finished run of an algorithm."""
    sent = {"device_up": 4, "device_down": 2, "edge_up": 0, "edge_down": 0}
    end = {"bytes": sent, "model": "mlp", "steps": 1, "parameters": 8, "edges": 1, "devices": 2}
    end["rounds"] = 1
    trial = ExperimentTrial(
        load_config(None, sets),
        folder / algorithm,
        {"algorithm": algorithm, "split": "iid", "seed": "1"},
    )
    trial.folder.mkdir()
    (trial.folder / "config.yaml").write_text(trial.config.to_yaml())
    (trial.folder / "summary.json").write_text(json.dumps(end | figures))
    row = {"round": 1, "steps": 1, "wall_s": 1.0, "bytes": sent, **figures}
    (trial.folder / "metrics.jsonl").write_text(json.dumps(row))
    return trial


def test_the_metric_of_the_topology_is_in_the_table(tmp_path: Path) -> None:
    sets = ["evaluate.metric=recall", "evaluate.mode=max"]
    good = ended(tmp_path, "good", sets, accuracy=0.5, loss=1.0, recall=0.25)
    bad = ended(tmp_path, "bad", sets, accuracy=0.1, loss=None, recall=None)
    table = build_comparison_table([good, bad])
    text = table.write(tmp_path)
    assert "Final recall on the test set" in text and "| `good` | - | 1 x 1 | 0.25 |" in text
    assert "No results for `bad`: its recall is not finite" in text
    row = table.json_content["algorithms"]["good"]
    assert (row["accuracy"]["iid"]["mean"], row["recall"]["iid"]["mean"]) == (0.5, 0.25)
    (line, _) = csv.DictReader((tmp_path / "table.csv").read_text().splitlines())
    assert (line["accuracy"], line["recall"]) == ("0.5", "0.25")


@pytest.mark.parametrize(
    ("rates", "notes"),
    [
        ((0.003, 0.5), ["At an untuned default learning rate: hier-sgd"]),
        ((0.003, 0.003), ["All algorithms have the same learning rate"]),
        ((0.003, 1.0), []),
        ((0.0015, 1.0), []),  # the default would measure the rate
        (("null", 1.0), ["At an untuned default learning rate: ef-lion"]),
    ],
)
def test_the_table_names_untuned_rates(tmp_path: Path, rates: tuple, notes: list[str]) -> None:
    trials = [
        ended(tmp_path, name, [f"algorithm.name={name}", f"algorithm.lr={lr}"], accuracy=0.5)
        for name, lr in zip(("ef-lion", "hier-sgd"), rates, strict=True)
    ]
    found = build_comparison_table(trials).notes
    assert [note.partition(". ")[0] for note in found if "hierfl tune" in note] == notes


def test_a_topology_is_not_replaced_by_its_comparison(tree: Path, tmp_path: Path) -> None:
    mine = tree.rename(tmp_path / "topology.yaml")
    with pytest.raises(ConfigError, match=r"topology\.yaml was not written by hierfl"):
        compare(mine, algorithms="hier-sgd", out=tmp_path)


def test_a_comparison_without_test_data_says_how_to_get_some(tmp_path: Path) -> None:
    text = build_comparison_table([ended(tmp_path, "blind", [])]).write(tmp_path)
    assert "`blind`: there are no data for the evaluation; --set data.validation=0.1 " in text


@pytest.mark.some(1)
@pytest.mark.parametrize("seeds", [2, "2, 2", [2]])
def test_seeds_are_given_as_the_algorithms_are(
    seeds: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trial = ended(tmp_path, "hier-sgd", [], accuracy=0.5)
    asked = []
    monkeypatch.setattr(comparison, "plan_trials", lambda *args: asked.append(args[4]) or [trial])
    compare({"model": "mlp"}, algorithms="hier-sgd", seeds=seeds, out=tmp_path, progress=False)
    assert [*dict.fromkeys(asked[0])] == ["2"]


def test_a_notebook_shows_what_has_failed(tmp_path: Path) -> None:
    good = load_finished(ended(tmp_path, "good", [], accuracy=0.5, loss=1.0).folder)
    bad = load_finished(ended(tmp_path, "bad", [], accuracy=0.5, loss=1.0).folder)
    found = Comparison({"bad": [good, replace(bad, summary=None)], "good": [good]}, {"bad": "NaN"})
    assert [(row["mean"], row["bytes"]) for row in found.table()] == [(None, 3), (0.5, 3)]
    assert "<td style=text-align:left>NaN</td>" in found._repr_html_()


def test_the_curves_have_the_rounds_that_no_run_left_out(tmp_path: Path) -> None:
    """Runs that stop early differ in their number of rounds."""
    sent = {"device_up": 12, "device_down": 6}
    config = load_config(None, [])  # 6 devices
    runs = [
        RunResult(
            tmp_path,
            config,
            Metrics(
                [
                    {"round": i, "steps": 40 * i, "bytes": sent, "accuracy": (i - 1) / rounds}
                    for i in range(1, rounds + 1)
                ]
            ),
            summary=None,
        )
        for rounds in (2, 3)
    ]
    for axis, at in ("steps", [40, 80]), ("bytes", [3, 3]):
        common, accuracy = align_seed_curves(runs, axis, "accuracy")
        assert common.tolist() == at
        assert accuracy.tolist() == [[0, 1 / 2], [0, 1 / 3]]


@pytest.mark.some(4)
@pytest.mark.parametrize(
    ("option", "value", "says"),
    [
        ("--splits", "iid,intra", "no split 'intra'"),
        ("--algorithms", "hier-signsgd,signsdg", "there is no algorithm 'signsdg'"),
        ("--algorithms", "hier-signsgd,,x", "expected values separated by commas"),
        ("--algorithms", "hier-sgd{lr}", "'lr' is not KEY=VALUE"),
        ("--algorithms", "hier-sgd{lr=1}x", "expected NAME or NAME{KEY=VALUE,...}"),
        ("--algorithms", "hier-sgd{lr=1", "'}' is missing"),
        ("--algorithms", "hier-fedavg{local_stops=1}", "did you mean local_steps?"),
        ("--algorithms", "hier-sgd{batchsize=1}", "Did you mean batch_size?"),
        ("--seeds", "1,one", "seed: "),
        ("--set", "data.dataset=tests.support.samples.tiny:gone", "has no attribute 'gone'"),
    ],
)
def test_errors_are_reported_before_anything_runs(
    hierfl: Run, tree: Path, option: str, value: str, says: str
) -> None:
    arguments = {"--algorithms": "hier-signsgd", option: value}
    result = hierfl("compare", tree, *[word for pair in arguments.items() for word in pair])
    assert result.code == 2
    assert says in result.err
    assert not Path("runs").exists()


def test_edges_have_classes_of_their_own_as_long_as_there_are_enough(tmp_path: Path) -> None:
    some = {"kind": "shards", "classes": 3}
    for edges, inter in ((2, {"kind": "disjoint"}), (5, {"kind": "disjoint"}), (6, some)):
        file = tmp_path / f"{edges}.yaml"
        listed = ", ".join(f"{{name: e{i}, devices: 1}}" for i in range(edges))
        file.write_text(f"data: {{dataset: digits}}\nedges: [{listed}]\n")
        assert resolve_partitions(load_config(file), ["inter"]) == {"inter": inter}


def test_the_split_of_a_topology_without_one_is_the_default() -> None:
    config = load_config(None, ["data.dataset=tests.support.samples.tiny:load"])
    for splits in (["topology"], ["iid", "topology"]):
        assert resolve_partitions(config, splits)["topology"] == {"kind": "iid"}


def test_long_settings_have_folders_of_their_own() -> None:
    """Such as the values of `--set edges=[...],[...]`."""
    names = {make_folder_name("edges=" + "ä" * 300 + end) for end in "ab"}
    assert len(names) == 2 and all(len(name.encode()) <= 200 for name in names)


def test_folder_names_describe_their_runs() -> None:
    assert (
        make_folder_name("my.algo:Own", "algorithm.lr=0.1", 3) == "my.algo_Own-algorithm.lr=0.1-3"
    )


def test_devices_own_data_are_not_partitioned_again(hierfl: Run, tree: Path) -> None:
    own = ("--set", "data.partition={kind: own}")
    result = hierfl("compare", tree, "--algorithms", "hier-sgd", "--splits", "iid", *own)
    assert result.code == 2
    assert "each device has its own data" in result.err and "--splits topology" in result.err


def test_own_data_need_no_splits() -> None:
    config = load_config(None, ["data={dataset: 'unloaded:load', partition: {kind: own}}"])
    assert choose_default_splits(config) == ["topology"]


@pytest.mark.slow
def test_curves_have_the_order_of_a_table_of_two_commands(hierfl: Run, tree: Path) -> None:
    for name in ("hier-signsgd", "ef-lion"):
        choice = ["--algorithms", name, "--splits", "iid", "--seeds", "1"]
        assert hierfl("compare", tree, *choice, "--out", "out").code == 0
    rows = [*json.loads(Path("out/table.json").read_text())["algorithms"]]
    plotted, _, _ = choose_plotted_runs([Path("out")], None)
    assert [run.config.algorithm.name for run in plotted] == rows == ["ef-lion", "hier-signsgd"]
