"""Trains a ResNet on CIFAR-10 with one bit and with float32, as a topology and as a Flower app.

    python -m benchmarks.accuracy.cifar10 [--pictures FOLDER] [--seeds 1 2 3]

All methods have the same network, partitions, augmentation, schedule and number of gradients. Each
gets the search of `benchmarks.accuracy.baselines` for its learning rate: on IID data with the first
seed, in runs of a tenth of the rounds, scored on a tenth of the training set on which nothing
trains. Only the final models see the test set. Finished runs in --out are not repeated, so delete
that folder after a change of the code.
"""

from __future__ import annotations

import argparse
import itertools
import tempfile
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch

from benchmarks.accuracy.baselines import search_rate
from benchmarks.accuracy.cifar_runs import (
    DEVICES,
    EDGES,
    TrainedModel,
    TrainingJob,
    make_data,
    model,
    task,
    train_app,
    train_pooled,
    train_topology,
    train_with_exact_means,
)
from benchmarks.common.stored_results import Result, load_or_measure
from hierfl.experiments.table import compute_mean_and_std, format_mean_and_std
from hierfl.experiments.table_formats import format_markdown_table
from hierfl.process.heap import keep_freed_memory
from hierfl.units import format_bytes


class TrainingMethod(NamedTuple):
    """A row of the table: how it trains, and the rate at which its search begins."""

    train: Callable[[TrainingJob, Path], TrainedModel]
    first_lr: float


POOLED = "pooled-adamw"

METHODS = {
    POOLED: TrainingMethod(train_pooled, 0.008),
    "hier-sgd": TrainingMethod(partial(train_topology, "hier-sgd"), 1.0),
    "hier-signsgd": TrainingMethod(partial(train_topology, "hier-signsgd"), 0.002),
    "ef-lion": TrainingMethod(partial(train_topology, "ef-lion"), 0.003),
    "app": TrainingMethod(partial(train_app, []), 0.1),
    "app-vote": TrainingMethod(partial(train_app, ["--vote"]), 0.1),
    "app-exact-means": TrainingMethod(train_with_exact_means, 0.025),
}

ALPHAS = {"iid": None, "dirichlet": 0.3}

LINKS = {"device_up": DEVICES, "device_down": DEVICES, "edge_up": EDGES, "edge_down": EDGES}
"""How many links share each payload of a run's summary."""


def store_pictures(pictures: Path | None, folder: Path) -> None:
    """Write train.npz, held-out.npz and test.npz, unless they are there.

    Args:
        pictures: a folder with train/CLASS and test/CLASS, or None for the original CIFAR-10.
        folder: where to write. It notes `pictures`, since its results hold for no others.
    """

    def write_files() -> Result:
        (x, y), test = make_data.read_pictures(pictures) if pictures else make_data.load_original()
        held_out, train = np.split(np.random.default_rng(0).permutation(len(y)), [len(y) // 10])
        np.savez(folder / "train.npz", x=x[train], y=y[train])
        np.savez(folder / "held-out.npz", x=x[held_out], y=y[held_out])
        np.savez(folder / "test.npz", x=test[0], y=test[1])
        return {"source": source}

    source = str(pictures.resolve()) if pictures else "the original CIFAR-10"
    if (stored := load_or_measure(folder / "pictures.json", write_files)["source"]) != source:
        raise SystemExit(f"{folder} has the results for {stored}: give another --out")


def measure_run(
    chosen: argparse.Namespace, method: str, split: str, rounds: int, lr: float, seed: int
) -> Result:
    """Train once.

    Returns:
        `lr`, `payloads`, and the accuracies `held-out` and, after all rounds, `test`, 0 to 1.
    """
    train, held_out = (
        [*np.load(chosen.out / f"{part}.npz").values()] for part in ("train", "held-out")
    )
    with tempfile.TemporaryDirectory() as folder:
        job = TrainingJob(Path(folder, "data"), rounds, lr, seed, chosen.width)
        make_data.write_partitions(train, held_out, job.data, DEVICES, ALPHAS[split], seed)
        trained = METHODS[method].train(job, Path(folder))
    net = model.build_resnet(chosen.width)
    net.load_state_dict(trained.weights)
    accuracies = {
        part: task.measure_accuracy(net, task.load_samples(chosen.out / f"{part}.npz"))
        for part in (["held-out", "test"] if rounds == chosen.rounds else ["held-out"])
    }
    task.load_samples.cache_clear()
    return {"lr": lr, "payloads": trained.payloads, **accuracies}


def load_or_measure_run(
    chosen: argparse.Namespace, method: str, split: str, rounds: int, lr: float, seed: int
) -> Result:
    """Return the result of `measure_run`, from its file if there is one."""
    folder = chosen.out / f"width-{chosen.width}-rounds-{chosen.rounds}"
    run = partial(measure_run, chosen, method, split, rounds, lr, seed)
    return load_or_measure(folder / f"{method}-{split}-{rounds}-{lr:g}-{seed}.json", run)


def search_method_rate(chosen: argparse.Namespace, method: str) -> float:
    """Return the learning rate of a method for all splits."""
    rounds = max(chosen.rounds // 10, 1)

    def score_rate(lr: float) -> float:
        run = load_or_measure_run(chosen, method, "iid", rounds, lr, chosen.seeds[0])
        return float(run["held-out"])

    return chosen.lr or search_rate(METHODS[method].first_lr, score_rate)


def measure_cell(
    chosen: argparse.Namespace, rates: Mapping[str, float], cell: tuple[str, str]
) -> list[Result]:
    """Return each seed's run of a method on a split."""
    method, split = cell
    return [
        load_or_measure_run(chosen, method, split, chosen.rounds, rates[method], seed)
        for seed in chosen.seeds
    ]


def prepare_worker() -> None:
    """Give a process of the pool the threads and the allocator of a node."""
    torch.set_num_threads(1)
    keep_freed_memory()


def name_cell(method: str, split: str) -> tuple[str, str]:
    """Return the cell whose runs a method has on a split: pooled data have only one."""
    return method, "iid" if method == POOLED else split


def format_row(
    method: str, splits: Sequence[str], runs: Mapping[tuple[str, str], Sequence[Result]]
) -> list[str]:
    """Return the rate, the test accuracy for each split, and one link's mean payloads."""
    cells = [runs[name_cell(method, split)] for split in splits]
    row = [method, f"{cells[0][0]['lr']:g}"]
    for seeds in cells:
        row.append(format_mean_and_std(compute_mean_and_std([run["test"] for run in seeds])))
    for link, count in LINKS.items():
        payload = np.mean([run["payloads"].get(link, 0) for run in itertools.chain(*cells)])
        row.append(format_bytes(round(payload / count)) if payload else "")
    return row


def main(arguments: Sequence[str] | None = None) -> None:
    """Run what is missing, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--pictures", type=Path, help="a folder with train/CLASS and test/CLASS")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=[*METHODS])
    parser.add_argument("--splits", nargs="+", choices=ALPHAS, default=[*ALPHAS])
    parser.add_argument("--seeds", nargs="+", type=int, default=[1])
    parser.add_argument("--rounds", type=int, default=120, help="12 are about one epoch")
    parser.add_argument("--lr", type=float, help="this rate instead of the search")
    parser.add_argument("--width", type=int, default=16, help="the first layer's channels")
    parser.add_argument("--jobs", type=int, default=2, help="runs at a time")
    parser.add_argument("--out", type=Path, default=Path("runs/cifar10"))
    chosen = parser.parse_args(arguments)
    store_pictures(chosen.pictures, chosen.out)
    cells = dict.fromkeys(
        name_cell(method, split) for split in chosen.splits for method in chosen.methods
    )
    with ProcessPoolExecutor(chosen.jobs, get_context("spawn"), prepare_worker) as pool:
        found = pool.map(partial(search_method_rate, chosen), chosen.methods)
        rates = dict(zip(chosen.methods, found, strict=True))
        runs = dict(zip(cells, pool.map(partial(measure_cell, chosen, rates), cells), strict=True))
    header = ["method", "lr", *chosen.splits, *(link.replace("_", " ") for link in LINKS)]
    rows = [format_row(method, chosen.splits, runs) for method in chosen.methods]
    print(format_markdown_table(header, rows))


if __name__ == "__main__":
    main()
