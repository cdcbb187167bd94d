"""Measures the time until the demo's CNN is good on a shelf of small computers.

    sudo chrt --rr 2 .venv/bin/python -m benchmarks.time_to_score [--stages NAME ...] [--out FOLDER]

Each stage needs the results of those before it:

- `check` compares the links with an echo, and simulated time with short real runs. It also asks a
  real run for its advice on batch sizes.
- `tune` searches each method's settings on held-out samples, in simulated time.
- `train` trains with the chosen settings and other seeds, which gives the simulated results.
- `real` repeats the main comparisons with a process for each node.
- `report` prints the tables, and draws time-to-score.png.

Needs Linux and Fashion-MNIST. `chrt` keeps other programs from delaying the nodes; a run that is
late is repeated. The same command goes on with the missing results.
"""

from __future__ import annotations

import argparse
import logging
import multiprocessing
import os
from concurrent.futures import ProcessPoolExecutor
from itertools import product
from pathlib import Path

from benchmarks.time_to_score import report
from benchmarks.time_to_score.conditions import LINKS, SEEDS
from benchmarks.time_to_score.links import measure_echo
from benchmarks.time_to_score.real_runs import RealRunner, start_process_manager
from benchmarks.time_to_score.recipes import FEDAVG_ALGORITHMS, FLOWER
from benchmarks.time_to_score.search import FIRST_SETTINGS, tune
from benchmarks.time_to_score.study import (
    LION,
    METHODS_BY_CELL,
    UNTUNED_CELL,
    Study,
    list_real_runs,
    list_searches,
)
from hierfl.learning.runtime.torch_settings import configure_torch

STAGES = ("check", "tune", "train", "real", "report")
ECHO_BYTES = (100, 10_000, 100_000)
ECHO_REPEATS = 5
WORKERS = 2


def prepare_process() -> None:
    """Give PyTorch one thread, and silence Flower's and hierfl's logs."""
    configure_torch()
    logging.disable(logging.WARNING)


def prepare_worker() -> None:
    """Prepare a process whose work is off the clock, and so needs no priority."""
    os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
    prepare_process()


def start_workers() -> ProcessPoolExecutor:
    """Return the processes for training without a network."""
    return ProcessPoolExecutor(WORKERS, multiprocessing.get_context("fork"), prepare_worker)


def check_links_and_clock(study: Study) -> None:
    """Print each link's echoes beside their least possible time, and the clock's errors."""
    for name, link in LINKS.items():
        for size in ECHO_BYTES:
            echo_ms = 1000 * measure_echo(link, size, ECHO_REPEATS)
            least_ms = 1000 * (link.round_trip_s + 2 * 8 * size / link.rate_bps)
            print(f"{name}: an echo of {size} bytes: {echo_ms:.1f} ms, payload {least_ms:.1f} ms")
        for algorithm in (LION.algorithm, FLOWER):
            error = study.check_clock(algorithm, name) - 1
            print(f"{name}: simulated time of {algorithm}: {error:+.1%}", flush=True)


def tune_algorithms(algorithms: list[str], out: Path) -> None:
    """Search the settings of some algorithms, cell by cell."""
    for cell, algorithm in product(METHODS_BY_CELL, algorithms):
        if algorithm in list_searches(cell):
            tune(algorithm, cell, out)


def train_recipes(out: Path) -> None:
    """Train the recipe of each method and cell with each seed, without a network."""
    study = Study(out)
    distinct = {}
    for cell in METHODS_BY_CELL:
        for method in METHODS_BY_CELL[cell]:
            recipe = study.choose_recipe(method, cell)
            distinct[cell.split, recipe.name] = recipe
    with start_workers() as workers:
        trainings = [
            workers.submit(study.measure_learning, recipe, split, seed)
            for ((split, _), recipe), seed in product(distinct.items(), SEEDS)
        ]
        for training in trainings:
            training.result()


def print_report(out: Path) -> None:
    """Print all tables, and draw the cells with Wi-Fi."""
    study = Study(out)
    curves_by_cell = {}
    for cell in METHODS_BY_CELL:
        curves = {}
        for method in METHODS_BY_CELL[cell]:
            recipe = study.choose_recipe(method, cell)
            curves[method] = [study.measure_curve(recipe, cell, seed) for seed in SEEDS]
        print(report.format_cell(study, cell, curves), report.format_ratios(curves), sep="\n\n")
        print(report.format_searches(cell, out), end="\n\n")
        if cell.link == "wifi" and cell != UNTUNED_CELL:
            curves_by_cell[cell] = curves
    print(report.format_real_runs(study))
    report.draw_curves(curves_by_cell, out / "time-to-score.png")


def main() -> None:
    """Run the stages that the command line names."""
    parser = argparse.ArgumentParser(
        "python -m benchmarks.time_to_score",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--stages", nargs="+", choices=STAGES, default=STAGES)
    parser.add_argument("--out", type=Path, default=Path("runs/time-to-score"))
    arguments = parser.parse_args()
    out = arguments.out.resolve()
    prepare_process()
    with start_process_manager() as processes:
        study = Study(out, RealRunner(processes, out / "latest-run"))
        if "check" in arguments.stages:
            check_links_and_clock(study)
            print(f"advised batches: {study.measure_advice()['batches']}")
        if "tune" in arguments.stages:
            others = [name for name in FIRST_SETTINGS if name not in FEDAVG_ALGORITHMS]
            with start_workers() as workers:  # the two kinds of FedAvg share their trials
                [*workers.map(tune_algorithms, [[*FEDAVG_ALGORITHMS], others], [out, out])]
        if "train" in arguments.stages:
            train_recipes(out)
        if "real" in arguments.stages:
            for (method, cell), seed in product(list_real_runs(), SEEDS):
                study.measure_real_run(study.choose_recipe(method, cell), cell, seed)
    if "report" in arguments.stages:
        print_report(out)


if __name__ == "__main__":
    main()
