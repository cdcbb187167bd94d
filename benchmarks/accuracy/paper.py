"""Tests the claims of arXiv 2602.02355 on Fashion-MNIST, and draws accuracy against bytes.

    python -m benchmarks.accuracy.paper --out runs/paper

Each algorithm runs on each partition with a small and a large batch. Every setting gets the search
of `benchmarks.accuracy.baselines` for its learning rate: with the first seed, on a tenth of the
training set on which nothing trains. All seeds then run at that rate, and are scored on the test
set. No algorithm has momentum. Finished runs in --out are not repeated.
"""

from __future__ import annotations

import argparse
import itertools
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.accuracy.baselines import (
    COMMON_SETS,
    SPLITS,
    TASKS,
    load_data,
    search_rate,
    train_with_hierfl,
)
from benchmarks.accuracy.float_loops import PlainProblem
from benchmarks.common.stored_results import Result, load_or_measure
from hierfl.config import load_config
from hierfl.experiments.table import compute_mean_and_std, format_mean_and_std
from hierfl.experiments.table_formats import format_markdown_table
from hierfl.experiments.trials import make_folder_name
from hierfl.learning.runtime.torch_settings import configure_torch, use_single_thread
from hierfl.planning.plan import resolve_config
from hierfl.report.plot import label_byte_ticks
from hierfl.units import format_bytes

BATCH_SIZES = (32, 400)
"""A small and a large minibatch: a gradient's sign is reliable only if it has little noise."""

FIRST_RATES = {"hier-sgd": 0.4, "hier-signsgd": 0.003, "dc-hier-signsgd": 0.003}
"""The rate at which each algorithm's search begins."""

LEGEND = {
    "hier-sgd": "float32 (hier-sgd)",
    "hier-signsgd": "HierSignSGD",
    "dc-hier-signsgd": "DC-HierSignSGD",
}
"""Float32 comes first, and so has the same colour as in the manual's other figures."""

SPLIT_TITLES = {"iid": "similar data", "dir": "devices differ", "inter": "edges differ"}


class PaperSetting(NamedTuple):
    """A row of the table: algorithm, key of `SPLITS`, batch size, and further topology keys."""

    algorithm: str
    split: str
    batch_size: int
    sets: tuple[str, ...] = ()


SETTINGS = [
    *(
        PaperSetting(algorithm, split, batch_size)
        for batch_size, split, algorithm in itertools.product(
            BATCH_SIZES, SPLIT_TITLES, FIRST_RATES
        )
    ),
    PaperSetting("hier-signsgd", "iid", 32, ("downlink.codec=topk-sign", "downlink.fraction=0.1")),
    PaperSetting("hier-signsgd", "iid", 32, ("downlink.codec=topk-sign", "downlink.fraction=0.01")),
    PaperSetting("hier-signsgd", "inter", 32, ("algorithm.rounds=160",)),
    PaperSetting("dc-hier-signsgd", "inter", 32, ("algorithm.rounds=160",)),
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
        f"algorithm.batch_size={setting.batch_size}",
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
        name = make_folder_name(
            setting.algorithm, setting.split, setting.batch_size, *setting.sets, lr, seed
        )
        run = partial(measure_run, TASKS["fashion-mnist"], setting, lr, seed)
        return load_or_measure(out / f"{name}.json", run)

    lr = search_rate(FIRST_RATES[setting.algorithm], lambda lr: measure(lr, seeds[0])["validation"])
    return [measure(lr, seed) for seed in seeds]


def list_final_accuracies(runs: Sequence[Result]) -> list[float]:
    """Return each run's last test accuracy, 0 to 1."""
    return [run["test"][-1] for run in runs]


def format_row(setting: PaperSetting, runs: Sequence[Result]) -> list[str]:
    """Return the setting, its rate, the final test accuracy and a device's payload."""
    return [
        " ".join([setting.algorithm, *setting.sets]),
        setting.split,
        str(setting.batch_size),
        f"{runs[0]['lr']:g}",
        format_mean_and_std(compute_mean_and_std(list_final_accuracies(runs))),
        format_bytes(round(runs[0]["bytes"][-1])),
    ]


def format_verdict(signs: Sequence[Result], floats: Sequence[Result]) -> str:
    """Compare the final accuracies of two algorithms, whose runs have the same seeds in one order.

    An algorithm is ahead only if it is so with every seed.
    """
    leads = 100 * np.subtract(list_final_accuracies(signs), list_final_accuracies(floats))
    if leads.min() <= 0 <= leads.max():
        return "level with float32"
    return f"{abs(leads.mean()):.1f} points {'ahead' if leads.mean() > 0 else 'behind'}"


def draw_curves(runs_by_setting: Mapping[PaperSetting, Sequence[Result]], file: Path) -> None:
    """Draw a panel for each batch size and partition: the seeds' mean and range, and a verdict."""
    from matplotlib.figure import Figure

    figure = Figure((10, 6), layout="constrained")
    panels = figure.subplots(len(BATCH_SIZES), len(SPLIT_TITLES), sharex=True, sharey=True)
    conditions = itertools.product(BATCH_SIZES, SPLIT_TITLES)
    for panel, (batch_size, split) in zip(panels.flat, conditions, strict=True):
        runs = {name: runs_by_setting[PaperSetting(name, split, batch_size)] for name in LEGEND}
        for algorithm, label in LEGEND.items():
            sizes = np.mean([run["bytes"] for run in runs[algorithm]], axis=0)
            percent = 100 * np.array([run["test"] for run in runs[algorithm]])
            panel.plot(sizes, percent.mean(0), label=label)
            panel.fill_between(sizes, percent.min(0), percent.max(0), alpha=0.25)
        verdict = format_verdict(runs["hier-signsgd"], runs["hier-sgd"])
        title = f"{SPLIT_TITLES[split]} ({split}), batches of {batch_size}:"
        panel.set_title(f"{title}\nHierSignSGD ends {verdict}", fontsize="medium")
        panel.set(xscale="log", ylim=(50, 90))
        panel.set(xlabel="payload of a device, up and down", ylabel="test accuracy, %")
        panel.label_outer()
        label_byte_ticks(panel.xaxis)
        panel.grid(alpha=0.3)
    figure.legend(*panels[0, 0].get_legend_handles_labels(), loc="outside lower center", ncols=3)
    figure.savefig(file, dpi=90)


def main() -> None:
    """Run what is missing, print the table, and write paper.png."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--out", type=Path, default=Path("runs/paper"))
    arguments = parser.parse_args()
    configure_torch()
    runs = {
        setting: measure_setting(setting, arguments.seeds, arguments.out) for setting in SETTINGS
    }
    header = ["algorithm", "partition", "batch size", "lr", "accuracy", "payload"]
    print(format_markdown_table(header, [format_row(*item) for item in runs.items()]))
    draw_curves(runs, arguments.out / "paper.png")


if __name__ == "__main__":
    main()
