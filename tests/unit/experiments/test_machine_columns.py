"""The columns of runs with `--hosts` have what a hand calculation gives for constructed runs."""

from __future__ import annotations

import csv
import json
from pathlib import Path

import pytest

from hierfl.config import load_config
from hierfl.experiments.figure import label_trial_run
from hierfl.experiments.table import build_comparison_table, build_sweep_table
from hierfl.experiments.trials import ExperimentTrial
from hierfl.runs.host_record import HostRecord
from hierfl.runs.node_table import NodeRow, format_node_rows
from tests.unit.run_folders import write_run


def write_trial(
    parent: Path, seed: int, costs: dict | None = None, **summary: object
) -> ExperimentTrial:
    """Write three rounds, each of `seed` seconds, 3 J, and 3 x `seed` IP MB for each device."""
    folder = write_run(parent / str(seed), [0.5, 0.8, 0.9], f"seed={seed}")
    rows = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]
    for row in rows:
        row["network_bytes"] = {link: 3 * sent for link, sent in row["bytes"].items()}
        row["node_costs"] = {"joules": 3.0 * row["round"], "estimate": True, **(costs or {})}
    (folder / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    content = json.loads((folder / "summary.json").read_text()) | rows[-1] | summary
    (folder / "summary.json").write_text(json.dumps(content))
    seconds = {"a": (9.0, 0.1), "a-0": (seed, 0.2), "a-1": (0.5, 2.0)}
    nodes = [
        NodeRow(number, name, "edge" if name == "a" else "device", "train", *times)
        for number in (1, 2, 3)
        for name, times in seconds.items()
    ]
    (folder / "nodes.csv").write_bytes(format_node_rows(nodes, with_header=True))
    HostRecord({"cloud": "hub", "a": "hub", "a-0": "attic", "a-1": "shed"}).write(folder)
    setting = {"algorithm": "x", "split": "iid", "seed": str(seed)}
    return ExperimentTrial(load_config(None), folder, setting)


@pytest.mark.parametrize("build_table", [build_sweep_table, build_comparison_table])
def test_measured_costs_are_means_over_seeds(build_table, tmp_path: Path) -> None:
    table = build_table([write_trial(tmp_path, 1), write_trial(tmp_path, 2)], 0.8)
    expected = {
        "IP MB": "13.5",
        "joules": "9",
        "computes longest": "a-0 (4.5 s)",
        "transfers longest": "a-1 (6.0 s)",
        "seconds to 80%": "3",
        "MB to 80%": "3",
        "IP MB to 80%": "9",
        "joules to 80%": "6",
    }
    assert [*zip(table.header, table.rows[0], strict=True)][-8:] == [*expected.items()]
    assert "hub (cloud, a), attic (a-0), shed (a-1)" in table.text
    assert "estimated from" in table.text and "simulated" not in table.text
    table.write(tmp_path)
    (row,) = csv.DictReader((tmp_path / "table.csv").read_text().splitlines())
    assert (row["wall_s"], row["longest_transfer_node"]) == ("4.5", "a-1")


@pytest.mark.parametrize(
    ("costs", "joules", "note"),
    [({"gaps": {"a-0": 31.0}}, 9, "for 31 s"), ({"unread": ["a-0"]}, None, "at all")],
)
def test_missing_readings_reach_the_table(costs, joules, note, tmp_path: Path) -> None:
    table = build_sweep_table([write_trial(tmp_path, 1), write_trial(tmp_path, 2, costs)])
    assert (table.records[0]["joules"], table.records[0]["meter_gap_runs"]) == (joules, 1)
    assert table.rows[0][table.header.index("meter gaps")] == "1 of 2"
    assert f"Meter gap in 2: no reading of a-0 {note}." in table.notes


def test_the_table_says_what_a_pis_sensor_measures(tmp_path: Path) -> None:
    trial = write_trial(tmp_path, 1, {"nodes": {"a-0": {"watts": 3.0, "source": "pmic"}}})
    assert "The power of a-0 is less than the draw at the plug" in build_sweep_table([trial]).text


def test_a_run_with_an_absent_node_is_marked_and_has_its_own_curve(tmp_path: Path) -> None:
    absences = "absent: a-1 in 2 of 3 rounds"
    trials = [write_trial(tmp_path, 1), write_trial(tmp_path, 2, absences=absences)]
    table = build_comparison_table(trials)
    assert (table.header[-1], table.rows[0][-1]) == ("incomplete", "1 of 2")
    assert f"Incomplete 2: {absences}." in table.notes
    assert [label_trial_run(trial, "x").label for trial in trials] == ["x", "x (incomplete)"]


@pytest.mark.parametrize(("target", "cell"), [(0.8, "2"), (0.95, "-")])
def test_a_target_of_an_app_is_about_its_accuracy(target, cell, tmp_path: Path) -> None:
    folder = write_run(tmp_path / "run", [0.5, 0.8, 0.9])
    for file in (folder / "metrics.jsonl", folder / "summary.json"):
        text = file.read_text().replace('"accuracy"', '"eval_acc"')
        file.write_text(text.replace('"loss"', '"eval_loss"'))
    table = build_sweep_table([ExperimentTrial(load_config(None, ["app=x"]), folder, {})], target)
    assert table.rows[0][-1] == cell and "the eval_acc is and stays at least" in table.text
