"""Measures the IP bytes on a device's link until the common model keeps a fixed held-out score.

    python -m benchmarks.traffic.network FOLDER [NAME ...] [--seeds N ...] [--out FOLDER]
        [--rounds N ...] [--rates LR ...]

FOLDER has the sets of `benchmarks.real_data.scores`. A seed's target is 2 points or 5% short of the
last score of `init`'s vote at every step. Every method runs to its end, and has reached the target
at the evaluation from which all its scores are at least as good.

That vote and `init --metered` run as they are written, without `adapt`, with a process for each
node. Flower's FedAvg gets the same schedule, twice the gradients, and the search of
`network_search`; on Fashion-MNIST, so does the algorithm of `--metered`. Uploading sends each
device's files as one xz archive.

No link has TLS. Needs Linux and root; the same command goes on with the missing results.
"""

from __future__ import annotations

import argparse
import gzip
import io
import logging
import lzma
import math
import multiprocessing
import shutil
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import fmean

import numpy as np
import yaml

import hierfl
from benchmarks.common.capture import capture_packets, count_port_bytes
from benchmarks.common.stored_results import Result, load_or_measure
from benchmarks.real_data.data_sets import RealDataSet
from benchmarks.real_data.scores import call_command, print_row
from benchmarks.traffic.network_fedavg import Curve, FedAvgFederation
from benchmarks.traffic.network_search import (
    SEARCHED_ROUNDS,
    SearchSpace,
    TargetScore,
    TunedSettings,
    search_settings,
)
from hierfl.config import Config
from hierfl.learning.runtime.dataset_sources import DATASET_SOURCES, find_dataset_folder
from hierfl.learning.runtime.torch_settings import configure_torch
from hierfl.link.network_meter import count_packet_bytes
from hierfl.planning.local_steps import resolve_algorithm_options
from hierfl.planning.plan import resolve_config
from hierfl.report.plot import label_byte_ticks
from hierfl.scaffold.training_settings import make_metered_algorithm

FASHION = "fashion-mnist"
SETS = (FASHION, "spoken-digits", "turbofan", "heart")
FASHION_ROUNDS = 100
"""For a built-in set `init` writes only a short trial, so it gets a usual length, and the `mlp`."""

LABELS = {
    "vote": "a vote at every step",
    "metered": "--metered",
    "tuned": "--metered, tuned",
    "fedavg": "float32 FedAvg, tuned",
}
COLOURS = {"fedavg": "C0", "vote": "C1", "metered": "C2", "tuned": "C3"}
"""Float32 has matplotlib's first colour in all figures of the manual."""

FIRST_EDGE_PORT = 4701


@dataclass(frozen=True)
class DataSetResults:
    """Each seed's run by key of `LABELS`, and the IP bytes of uploading a device's data."""

    runs: dict[str, list[Result]]
    upload_bytes: float

    @property
    def targets(self) -> list[TargetScore]:
        """Each seed's target."""
        return [TargetScore.from_vote(vote) for vote in self.runs["vote"]]


def write_topology(data: Path, project: Path, is_metered: bool) -> Path:
    """Return the topology of `init`, with known ports, and frequent scores."""
    file = project / "topology.yaml"
    if file.exists():
        return file
    if data.name == FASHION:
        call_command("init", project, "--data", FASHION)
    else:
        call_command("init", project, *RealDataSet.from_folder(data).init_arguments)
    tree = yaml.safe_load(file.read_bytes()) | {"adapt": None}
    if data.name == FASHION:
        tree["model"] = "mlp"
        tree["data"]["validation"] = 0.1
        tree["algorithm"]["rounds"] = FASHION_ROUNDS
    if is_metered:
        tree["algorithm"] = make_metered_algorithm(tree["algorithm"])
    tree["evaluate"]["every"] = 1 if is_metered else 2
    for number, edge in enumerate(tree["edges"]):
        edge["address"] = f"127.0.0.1:{FIRST_EDGE_PORT + number}"
    file.write_text(yaml.safe_dump(tree))
    return file


def choose_metric(config: Config) -> str:
    """Return the name of the score that is compared."""
    return "accuracy" if config.task == "classification" else "mae"


def measure_hierfl(topology: Path, overrides: Sequence[str]) -> Result:
    """Run a topology. The kernel's count is divided among the rounds as in `network_bytes`."""
    out = topology.with_name("run")
    shutil.rmtree(out, ignore_errors=True)
    with capture_packets() as packets:
        command = [sys.executable, "-m", "hierfl", "run", str(topology), "--out", str(out)]
        command += [f"--set={override}" for override in overrides]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    run = hierfl.load_run(out)
    ports = range(FIRST_EDGE_PORT, FIRST_EDGE_PORT + len(run.config.edges))
    counted = sum(sum(count_port_bytes(packets, port)) for port in ports)
    links = ("device_up", "device_down")
    ratio = counted / sum(run.network_bytes[link] for link in links)
    metric = choose_metric(run.config)
    curve = [
        (ratio * sum(line["network_bytes"][link] for link in links) / run.devices, line[metric])
        for line in run.metrics
        if metric in line
    ]
    parameters = (run.summary or {})["parameters"]
    return {"curve": curve, "metric": metric, "parameters": parameters, "kernel/reported": ratio}


def train_fedavg(topology: Path, overrides: Sequence[str]) -> Curve:
    """Run FedAvg with the data, model, rates and local steps of a topology."""
    config = resolve_config(hierfl.load_config(topology, overrides))
    return FedAvgFederation(config, choose_metric(config)).train()


def measure_fedavg(topology: Path, overrides: Sequence[str]) -> Result:
    """Run FedAvg in a new process, since gRPC's threads belong to one network namespace."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as process:
        return {"curve": process.submit(train_fedavg, topology, overrides).result()}


def measure_defaults(topology: Path, seeds: Sequence[int]) -> list[Result]:
    """Return each seed's run of a topology as it is written."""
    return [
        load_or_measure(
            topology.with_name(f"seed-{seed}.json"),
            partial(measure_hierfl, topology, [f"seed={seed}"]),
        )
        for seed in seeds
    ]


def measure_tuned(
    measure: Callable[[Path, Sequence[str]], Result],
    metered: Path,
    targets: Mapping[int, TargetScore],
    space: SearchSpace,
    out: Path,
) -> list[Result]:
    """Search a method's settings, and return each seed's run with them."""
    config = hierfl.load_config(metered)
    algorithm = config.algorithm
    local_steps = int(resolve_algorithm_options(config)["local_steps"])
    gradients = 2 * algorithm.rounds * algorithm.edge_steps * local_steps

    def run(settings: TunedSettings, seed: int) -> Result:
        overrides = [
            f"seed={seed}",
            f"algorithm.lr={settings.lr}",
            f"algorithm.rounds={settings.rounds}",
            "algorithm.edge_steps=1",
            f"algorithm.options.local_steps={gradients // settings.rounds}",
        ]
        file = out / f"rounds-{settings.rounds}-lr-{settings.lr}-seed-{seed}.json"
        return load_or_measure(file, partial(measure, metered, overrides))

    best = search_settings(lambda settings, seed: run(settings, seed)["curve"], targets, space)
    return [run(best, seed) | best._asdict() for seed in targets]


def measure_upload(data: Path, topology: Path) -> Result:
    """Return the mean size of a device's compressed files, with the headers of their packets."""
    if data.name == FASHION:
        folder = find_dataset_folder(DATASET_SOURCES[FASHION], None)
        assert folder is not None, "the runs have used it"
        files = sorted(folder.glob("train-*.gz"))
        contents = map(gzip.decompress, map(Path.read_bytes, files))
        devices = len(hierfl.load_config(topology).tree.devices)
        archives = [b"".join(content[: len(content) // devices] for content in contents)]
    else:
        folders = (data / "train").iterdir()
        archives = [
            b"".join(map(Path.read_bytes, sorted(device_folder.iterdir())))
            for device_folder in folders
        ]
    sizes = (len(lzma.compress(archive)) for archive in archives)
    return {"bytes": fmean(sum(count_packet_bytes(size, has_tls=False)) for size in sizes)}


def measure_set(data: Path, out: Path, seeds: Sequence[int], space: SearchSpace) -> DataSetResults:
    """Measure what `out` does not have yet."""
    voting = write_topology(data, out / "vote", is_metered=False)
    metered = write_topology(data, out / "metered", is_metered=True)
    votes = measure_defaults(voting, seeds)
    targets = dict(zip(seeds, map(TargetScore.from_vote, votes), strict=True))
    runs = {
        "vote": votes,
        "metered": measure_defaults(metered, seeds),
        "fedavg": measure_tuned(measure_fedavg, metered, targets, space, out / "fedavg"),
    }
    if data.name == FASHION:
        runs["tuned"] = measure_tuned(measure_hierfl, metered, targets, space, out / "tuned")
    upload = load_or_measure(out / "upload.json", partial(measure_upload, data, voting))
    return DataSetResults(runs, upload["bytes"])


def format_cell(runs: Sequence[Result], targets: Sequence[TargetScore]) -> str:
    """Return the mean and the range of the kB to the target, or where the runs end if one misses.

    A mean of only the seeds that reach the target would flatter the method.
    """
    sizes = [
        run_target.count_bytes(run["curve"]) / 1e3
        for run, run_target in zip(runs, targets, strict=True)
    ]
    if misses := sizes.count(math.inf):
        size, score = np.mean([run["curve"][-1] for run in runs], axis=0)
        cell = f"{misses} missed: {score:.3g} after {size / 1e3:,.0f}"
    else:
        cell = f"{fmean(sizes):,.0f} ({min(sizes):,.0f} to {max(sizes):,.0f})"
    return cell + (" [{rounds} rounds, lr {lr:g}]".format(**runs[0]) if "lr" in runs[0] else "")


def format_cells(results: DataSetResults) -> list[str]:
    """Return a set's cells of the table."""
    targets = results.targets
    return [
        f"{results.runs['vote'][0]['parameters']:,}",
        f"{targets[0].metric} {fmean(target.value for target in targets):.3g}",
        *(
            format_cell(results.runs[method], targets) if method in results.runs else "-"
            for method in LABELS
        ),
        f"{results.upload_bytes / 1e3:,.0f}",
    ]


def draw_curves(results_by_set: dict[str, DataSetResults], file: Path) -> None:
    """Draw the mean score of the seeds against the bytes, with a panel for each set."""
    from matplotlib.figure import Figure

    figure = Figure((3 * len(results_by_set), 3.6), layout="constrained")
    panels = figure.subplots(1, len(results_by_set), squeeze=False)[0]
    for panel, (name, results) in zip(panels, results_by_set.items(), strict=True):
        for method, runs in results.runs.items():
            sizes, scores = np.mean([run["curve"] for run in runs], axis=0).T
            panel.plot(sizes, scores, ".-", color=COLOURS[method], label=LABELS[method])
        panel.axvline(results.upload_bytes, color="grey", label="uploading the data")
        target = fmean(seed_target.value for seed_target in results.targets)
        panel.axhline(target, color="black", linestyle=":", label="target")
        metric = results.targets[0].metric
        panel.set(title=name, xscale="log", xlabel="IP bytes of a device", ylabel=metric)
        label_byte_ticks(panel.xaxis)
    fullest = max(panels, key=lambda panel: len(panel.lines))
    figure.legend(*fullest.get_legend_handles_labels(), loc="outside lower center", ncols=3)
    figure.savefig(file, dpi=90)


def main() -> None:
    """Print a row for each set, in kB, and write network.png."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, metavar="FOLDER")
    parser.add_argument("names", nargs="*", default=SETS, metavar="NAME")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2], metavar="N")
    parser.add_argument("--rounds", type=int, nargs="+", default=SEARCHED_ROUNDS, metavar="N")
    parser.add_argument("--rates", type=float, nargs="+", default=(), metavar="LR")
    parser.add_argument("--out", type=Path, default=Path("runs/network"))
    arguments = parser.parse_args()
    logging.disable(logging.WARNING)
    sys.stdin = io.StringIO()  # `init` asks questions at a terminal
    configure_torch()
    headers = ["set", "parameters", "target", *LABELS.values(), "uploading"]
    print_row(headers)
    print_row("---" for _ in headers)
    space = SearchSpace(arguments.rounds, arguments.rates)
    results = {}
    for name in arguments.names:
        results[name] = measure_set(
            arguments.folder.resolve() / name, arguments.out / name, arguments.seeds, space
        )
        print_row([name, *format_cells(results[name])])
    draw_curves(results, arguments.out / "network.png")


if __name__ == "__main__":
    main()
