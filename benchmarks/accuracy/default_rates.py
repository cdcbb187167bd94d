"""Measures all algorithms on all partitions with several seeds, for the tables of results.md.

The tree has 4 edges with 5 devices each; runs have 600 steps with batch size 32, in memory. Each
run has its own folder, and finished runs are not repeated.

    python -m benchmarks.accuracy.default_rates --model mlp --jobs 2 --out runs/accuracy-mlp

With `--lr`, the learning rates are multiples of the defaults, and models are evaluated on the
validation set instead of the test set. The defaults were chosen in this way.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from itertools import product
from pathlib import Path
from typing import NamedTuple

from benchmarks.accuracy.tree import SETS
from hierfl.config import load_config
from hierfl.experiments.comparison import BUILT_IN_SPLITS, resolve_partitions
from hierfl.experiments.table import (
    compute_uplink_bits,
    format_mean_and_std,
    summarize_final_metric,
)
from hierfl.experiments.table_formats import format_markdown_table
from hierfl.experiments.trials import (
    ExperimentTrial,
    filter_trials,
    list_setting_values,
    make_folder_name,
    make_trial,
    run_trials,
)
from hierfl.planning.plan import find_search_lr, resolve_config
from hierfl.process.manager import ProcessManager

STEPS = 600
TREE = ["name=accuracy", *SETS]


class Row(NamedTuple):
    """The settings of a row of the table."""

    label: str
    sets: Sequence[str]


class Column(NamedTuple):
    """The partition and the steps of a column."""

    label: str
    split: str
    edge_steps: int


def _row(algorithm: str, label: str = "", **options: object) -> Row:
    sets = [f"algorithm.name={algorithm}"]
    sets += [f"algorithm.{key}={json.dumps(value)}" for key, value in options.items()]
    return Row(label or algorithm, sets)


ROWS = [
    _row("hier-sgd", "hier-sgd, momentum 0", momentum=0.0, lr=0.15),
    _row("hier-sgd", "hier-sgd, momentum 0, faster", momentum=0.0, lr=0.4),
    _row("hier-sgd"),
    _row("hier-signsgd", "hier-signsgd, momentum 0", momentum=0.0, lr=0.0015),
    _row("hier-signsgd", "hier-signsgd, momentum 0, slower", momentum=0.0, lr=0.0007),
    _row("hier-signsgd"),
    _row("dc-hier-signsgd", "dc-hier-signsgd, 1 batch", options={"correction_batches": 1}),
    _row("dc-hier-signsgd"),
    _row("tally-corrected"),
    Row(
        "tally-corrected, downlink float32",
        ["algorithm.name=tally-corrected", "downlink.codec=float32"],
    ),
    _row("ef-signsgd"),
    _row("ef-signsgd", "ef-signsgd, 10%", options={"fraction": 0.1}),
    _row("ef-signsgd", "ef-signsgd, 10%, slower", lr=0.35, options={"fraction": 0.1}),
    _row("sparse-signsgd"),
    _row("sparse-signsgd", "sparse-signsgd, residuals", options={"error_feedback": True}),
    _row("ef-lion"),
    _row("ef-muon"),
    _row("hier-qsgd"),
    _row("hier-fedavg"),
]
COLUMNS = [
    *(Column(split, split, 15) for split in BUILT_IN_SPLITS),
    Column("inter, 5 steps a round", "inter", 5),
]


def trials(arguments: argparse.Namespace) -> list[ExperimentTrial]:
    """Return all runs that the arguments select; `lr` is a multiple of the default."""
    found = []
    rows = [row for row in ROWS if not arguments.rows or row.label in arguments.rows]
    columns = [column for column in COLUMNS if column.label in arguments.columns]
    shared = resolve_partitions(load_config(None, TREE), BUILT_IN_SPLITS)
    # Seeds are the outer loop, so that an interrupted benchmark has complete tables.
    for seed, row, column, lr in product(arguments.seeds, rows, columns, arguments.lr or ["1"]):
        sets = [
            *TREE,
            *row.sets,
            f"model={arguments.model}",
            f"seed={seed}",
            f"data.partition={json.dumps(shared[column.split])}",
            f"algorithm.edge_steps={column.edge_steps}",
            f"algorithm.rounds={STEPS // column.edge_steps}",
            *arguments.set,
        ]
        if arguments.lr:
            default = resolve_config(load_config(None, sets)).algorithm.lr
            assert default is not None
            sets += [f"algorithm.lr={default * float(lr)!r}", "data.validation=0.1"]
        setting = {"row": row.label, "column": column.label, "seed": seed, "lr": lr}
        folder = arguments.out / make_folder_name(*setting.values())
        found.append(make_trial(None, sets, folder, setting))
    return found


def table(trials: Sequence[ExperimentTrial]) -> str:
    """Return the table: the final accuracy in %, as mean and deviation over seeds."""
    columns = list_setting_values(trials, "column")
    lines = []
    for row, lr in product(list_setting_values(trials, "row"), list_setting_values(trials, "lr")):
        runs = filter_trials(trials, row=row, lr=lr)
        config = resolve_config(runs[0].config)
        rate = "measured" if find_search_lr(config) else f"{config.algorithm.lr:g}"
        summary = runs[0].read_summary()
        assert summary is not None
        bits = compute_uplink_bits(summary)
        accuracies = [
            format_mean_and_std(summarize_final_metric(filter_trials(runs, column=column)))
            for column in columns
        ]
        lines.append([f"`{row}`", rate, *accuracies, f"{bits:.3g}"])
    return format_markdown_table(["algorithm", "lr", *columns, "bits up"], lines)


def main() -> None:
    """Run what is missing, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--model", default="mlp")
    parser.add_argument("--seeds", nargs="+", default=["1", "2", "3"])
    parser.add_argument("--rows", nargs="+", default=[], help="by default all")
    parser.add_argument("--columns", nargs="+", default=[column.label for column in COLUMNS])
    parser.add_argument("--lr", nargs="+", default=[], help="multiples of the default")
    parser.add_argument("--set", action="append", default=[], help="a key of the topology")
    parser.add_argument("--jobs", type=int, default=1)
    parser.add_argument("--out", type=Path, required=True)
    arguments = parser.parse_args()
    chosen = trials(arguments)
    with ProcessManager() as processes:
        for at, trial, left in run_trials(chosen, arguments.jobs, processes):
            accuracy = f"{trial.read_outcome().score:.2%}"
            print(f"{at} {', '.join(trial.setting.values())}: {accuracy}{left}", flush=True)
    text = table(chosen)
    (arguments.out / "table.md").write_text(text + "\n")
    print(text)


if __name__ == "__main__":
    main()
