"""Tests the claims of arXiv 2602.02355 on Fashion-MNIST, and draws accuracy against bytes.

    python -m benchmarks.paper --out runs/paper

Each setting gets the search of `benchmarks.baselines` for its learning rate: with the first seed,
on a tenth of the training set on which nothing trains. All seeds then run at that rate, and are
scored on the test set. No algorithm has momentum. Finished runs in --out are not repeated.
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks._float_loops import PlainProblem
from benchmarks._stored_results import Result, load_or_measure
from benchmarks.baselines import (
    COMMON_SETS,
    SPLITS,
    TASKS,
    load_data,
    search_rate,
    train_with_hierfl,
)
from hierfl.config import load_config
from hierfl.experiments.table import compute_mean_and_std, format_mean_and_std
from hierfl.experiments.table_formats import format_markdown_table
from hierfl.experiments.trials import make_folder_name
from hierfl.learning.runtime.torch_settings import configure_torch, use_single_thread
from hierfl.planning.plan import resolve_config
from hierfl.units import format_bytes

FIRST_RATES = {"hier-sgd": 0.4, "hier-signsgd": 0.003, "dc-hier-signsgd": 0.003}
"""The rate at which each algorithm's search begins."""

LEGEND = {
    "hier-sgd": "float32 (hier-sgd)",
    "hier-signsgd": "HierSignSGD",
    "dc-hier-signsgd": "DC-HierSignSGD",
}
SPLIT_TITLES = {"iid": "similar data", "dir": "devices differ", "inter": "edges differ"}


class PaperSetting(NamedTuple):
    """A row of the table: an algorithm, a key of `SPLITS`, and further keys of the topology."""

    algorithm: str
    split: str
    sets: tuple[str, ...] = ()


SETTINGS = [
    *(PaperSetting(algorithm, split) for split in SPLIT_TITLES for algorithm in FIRST_RATES),
    PaperSetting("hier-signsgd", "iid", ("downlink.codec=topk-sign", "downlink.fraction=0.1")),
    PaperSetting("hier-signsgd", "iid", ("downlink.codec=topk-sign", "downlink.fraction=0.01")),
    PaperSetting("hier-signsgd", "inter", ("algorithm.rounds=160",)),
    PaperSetting("dc-hier-signsgd", "inter", ("algorithm.rounds=160",)),
]


def measure_run(task: Sequence[str], setting: PaperSetting, lr: float, seed: int) -> Result:
    """Train once.

    Returns:
        `lr`; `validation`, the final accuracy on the held-out tenth; and for every second round
        `test`, the test accuracy, and `bytes`, a device's payload so far in both directions.
    """
    overrides = [
        *task,
        *COMMON_SETS,
        "data.validation=0.1",
        "evaluate.every=2",
        "algorithm.momentum=0",
        f"algorithm.name={setting.algorithm}",
        f"algorithm.lr={lr:g}",
        f"data.partition={SPLITS[setting.split]}",
        f"seed={seed}",
        *setting.sets,
    ]
    config = resolve_config(load_config(None, overrides))
    held_out, whole = load_data(tuple(task))
    problem = PlainProblem(config, replace(held_out, test=whole.test))
    with use_single_thread():
        lines = [line for line in train_with_hierfl(problem) if "accuracy" in line]
        validation = problem.measure_accuracy(held_out)
    payloads = [line["bytes"]["device_up"] + line["bytes"]["device_down"] for line in lines]
    return {
        "lr": lr,
        "validation": validation,
        "test": [line["accuracy"] for line in lines],
        "bytes": [payload / len(config.tree.devices) for payload in payloads],
    }


def measure_setting(setting: PaperSetting, seeds: Sequence[int], out: Path) -> list[Result]:
    """Search the setting's rate, and return each seed's run at that rate."""

    def measure(lr: float, seed: int) -> Result:
        name = make_folder_name(setting.algorithm, setting.split, *setting.sets, lr, seed)
        run = partial(measure_run, TASKS["fashion-mnist"], setting, lr, seed)
        return load_or_measure(out / f"{name}.json", run)

    lr = search_rate(FIRST_RATES[setting.algorithm], lambda lr: measure(lr, seeds[0])["validation"])
    return [measure(lr, seed) for seed in seeds]


def format_row(setting: PaperSetting, runs: Sequence[Result]) -> list[str]:
    """Return the setting, its rate, the final test accuracy and a device's payload."""
    return [
        " ".join([setting.algorithm, *setting.sets]),
        setting.split,
        f"{runs[0]['lr']:g}",
        format_mean_and_std(compute_mean_and_std([run["test"][-1] for run in runs])),
        format_bytes(round(runs[0]["bytes"][-1])),
    ]


def draw_curves(runs_by_setting: Mapping[PaperSetting, Sequence[Result]], file: Path) -> None:
    """Draw a panel for each partition, with the mean of the seeds and their range."""
    from matplotlib.figure import Figure

    figure = Figure((9, 3.4), layout="constrained")
    panels = figure.subplots(1, len(SPLIT_TITLES), sharey=True, squeeze=False)[0]
    for panel, (split, title) in zip(panels, SPLIT_TITLES.items(), strict=True):
        for algorithm, label in LEGEND.items():
            runs = runs_by_setting[PaperSetting(algorithm, split)]
            megabytes = np.mean([run["bytes"] for run in runs], axis=0) / 1e6
            percent = 100 * np.array([run["test"] for run in runs])
            panel.plot(megabytes, percent.mean(0), label=label)
            panel.fill_between(megabytes, percent.min(0), percent.max(0), alpha=0.25)
        panel.set(title=f"{title} ({split})", xscale="log", xlabel="MB of a device, up and down")
        panel.xaxis.set_major_formatter("{x:g}")
        panel.grid(alpha=0.3)
    panels[0].set(ylabel="test accuracy, %", ylim=(50, 90))
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=3)
    figure.savefig(file, dpi=90)


def main() -> None:
    """Run what is missing, print the table, and write paper.png."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--out", type=Path, default=Path("runs/paper"))
    arguments = parser.parse_args()
    configure_torch()
    runs = {one: measure_setting(one, arguments.seeds, arguments.out) for one in SETTINGS}
    rows = [format_row(setting, runs[setting]) for setting in SETTINGS]
    print(format_markdown_table(["algorithm", "partition", "lr", "accuracy", "payload"], rows))
    draw_curves(runs, arguments.out / "paper.png")


if __name__ == "__main__":
    main()
