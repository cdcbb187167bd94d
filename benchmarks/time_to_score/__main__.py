"""Measures the time until the demo's CNN is good on a shelf of small computers.

    sudo chrt --rr 2 .venv/bin/python -m benchmarks.time_to_score [--headline] [--out FOLDER]

1. Echoes check the links, and short real runs check the simulated time. Another real run advises
   the batch sizes of the mixed fleet.
2. Two workers search each method's settings on held-out samples, in simulated time. They train
   with the chosen settings and other seeds, which gives the simulated results.
3. Each method with Wi-Fi runs with a process for each node, while the workers use the spare time
   of the cores. A run that is not good after 75 s is stopped. On Dirichlet data, Flower's FedAvg
   and `ef-lion` at its default rate, with and without late ballots, run last, in turn, after the
   workers' end. `--headline` measures only these rows, and skips the first part.
4. The tables are printed, and time-to-score.png is drawn.

It needs Linux, Fashion-MNIST, and about two hours on two slow cores. `chrt` keeps other programs
from delaying the nodes; a run that is late is repeated. The same command goes on with the missing
results, or prints the tables again.
"""

from __future__ import annotations

import argparse
import logging
import multiprocessing
import os
import time
from itertools import product
from multiprocessing.pool import Pool
from pathlib import Path
from queue import SimpleQueue

from benchmarks.time_to_score import report
from benchmarks.time_to_score.conditions import LINKS, SEEDS
from benchmarks.time_to_score.links import measure_echo
from benchmarks.time_to_score.real_runs import RealRunner, start_process_manager
from benchmarks.time_to_score.recipes import FLOWER
from benchmarks.time_to_score.study import (
    BASELINES,
    HEADLINE_CELLS,
    LION,
    ROWS,
    MethodInCell,
    Study,
)
from hierfl.learning.runtime.torch_settings import configure_torch

ECHO_BYTES = (100, 10_000, 100_000)
ECHO_REPEATS = 5


def prepare_process() -> None:
    """Give PyTorch one thread, and silence Flower's and hierfl's logs."""
    configure_torch()
    logging.disable(logging.WARNING)


def prepare_worker() -> None:
    """Prepare a process whose work is off the clock, and so gives way to the real runs."""
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    prepare_process()


def start_worker() -> Pool:
    """Return a process for training without a network, which is killed when its context ends."""
    return multiprocessing.get_context("fork").Pool(1, prepare_worker)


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


def simulate_row(row: MethodInCell, out: Path) -> MethodInCell:
    """Search a row's settings, train with each seed without a network, and return the row."""
    study = Study(out)
    recipe = study.choose_recipe(*row)
    for seed in () if recipe.counts_late_ballots else SEEDS:
        study.measure_learning(recipe, row.cell.split, seed)
        if row.is_headline:
            study.measure_final_accuracy(recipe, row.cell, seed)
    return row


def measure_real_rows(study: Study, rows: list[MethodInCell]) -> None:
    """Run the rows in turn with real processes, once for each seed."""
    for seed, row in product(SEEDS, rows):
        study.measure_real_run(study.choose_recipe(*row), row.cell, seed)


def measure_rows(study: Study, rows: list[MethodInCell], out: Path) -> None:
    """Simulate the rows, and run each real row as soon as its settings are known."""
    # Later searches begin at earlier results, and the two kinds of FedAvg share their trials, so
    # each worker keeps to its own algorithms.
    finished = SimpleQueue[MethodInCell | BaseException]()
    with start_worker() as fedavg_worker, start_worker() as other_worker:
        for row in sorted(rows, key=lambda row: row.method.variant == "tuned"):
            worker = fedavg_worker if row.method in BASELINES else other_worker
            worker.apply_async(simulate_row, (row, out), {}, finished.put, finished.put)
        for _ in rows:
            result = finished.get()
            if isinstance(result, BaseException):
                raise result
            if result.is_real and not result.is_headline:
                measure_real_rows(study, [result])
    measure_real_rows(study, [row for row in rows if row.is_headline])


def print_report(rows: list[MethodInCell], out: Path) -> None:
    """Print the tables of the rows, and draw the headline."""
    study = Study(out)
    curves_by_cell = {}
    for cell in dict.fromkeys(row.cell for row in rows):
        curves = {}
        for method in (row.method for row in rows if row.cell == cell):
            recipe = study.choose_recipe(method, cell)
            curves[method] = [study.measure_curve(recipe, cell, seed) for seed in SEEDS]
        print(report.format_cell(study, cell, curves), report.format_ratios(curves), sep="\n\n")
        print(report.format_searches(cell, curves, out), end="\n\n")
        if cell in HEADLINE_CELLS:
            curves_by_cell[cell] = curves
    print(report.format_real_runs(study, rows))
    report.draw_curves(curves_by_cell, out / "time-to-score.png")


def main() -> None:
    """Measure what is missing, and print the report."""
    parser = argparse.ArgumentParser(
        "python -m benchmarks.time_to_score",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--out",
        type=Path,
        default=Path("runs/time-to-score"),
        metavar="FOLDER",
        help="the folder that keeps each result, and gets the chart (default: %(default)s)",
    )
    parser.add_argument(
        "--headline",
        action="store_true",
        help="only Flower's FedAvg, and ef-lion with and without late ballots, on Dirichlet data",
    )
    arguments = parser.parse_args()
    out = arguments.out.resolve()
    rows = [row for row in ROWS if row.is_headline or not arguments.headline]
    start = time.monotonic()
    prepare_process()
    with start_process_manager() as processes:
        study = Study(out, RealRunner(processes, out / "latest-run"))
        if not arguments.headline:
            check_links_and_clock(study)
            print(f"advised batches: {study.measure_advice()['batches']}", flush=True)
        measure_rows(study, rows, out)
    print_report(rows, out)
    print(f"\nThis command took {(time.monotonic() - start) / 60:.0f} minutes.")


if __name__ == "__main__":
    main()
