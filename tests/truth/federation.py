"""Trains the federation of a case: its earlier runs, the crash before a resume, a late device."""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from scipy.spatial.distance import cdist

import hierfl
from hierfl.clients.micro.held_out_blocks import RowNumbers, choose_blocks
from hierfl.cloud.views.base import RoundEvaluated, View
from hierfl.config import Config
from hierfl.deploy.launcher.local import run_local
from hierfl.errors import RunFailed
from hierfl.learning.training.node_data import load_node_data, partition_node_data
from hierfl.planning.plan import resolve_config
from hierfl.process.manager import ManagedProcess, ProcessManager
from hierfl.runs.folder import claim_run_folder
from hierfl.runs.old_runs import delete_old_runs
from hierfl.runs.repeated import NextRun
from tests.support.nodes.harness import nodes
from tests.support.waiting.events import wait_until
from tests.truth import commuters, dealer, toy_encoder
from tests.truth.features import (
    FEATURES,
    build_edges,
    is_masked,
    is_noisy,
    list_clusters,
    nest_keys,
)
from tests.truth.problems import SHARED, Problem

BASE_KEYS = {
    "model": {"mlp": {"hidden": [32]}},
    "runtime": "memory",
    "data.partition": {"kind": "own"},
    "data.validation": 0.3,
    "algorithm.rounds": 8,
    "algorithm.edge_steps": 10,
    "algorithm.batch_size": 16,
}

LEARNING_RATES = {
    "hier-signsgd": 0.01,
    "ef-muon": 0.01,
    "hier-sgd": 0.1,
    "ef-fedavg": 0.1,
    "metered": 0.006,
}
"""Higher than the defaults, which are for runs of several hundred steps."""


PARTIAL_VOTE_FEATURES = ("regions", "quorum", "participation", "selection")


class Launchers:
    """Two fork servers, which import PyTorch once for all runs with processes."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack

    @cached_property
    def for_runs(self) -> ProcessManager:
        return self._stack.enter_context(ProcessManager())

    @cached_property
    def for_late_devices(self) -> ProcessManager:
        return self._stack.enter_context(ProcessManager())


@dataclass(frozen=True)
class Trained:
    """A finished run.

    Attributes:
        problem: its data.
        folder: the folder with the topology's data and runs.
        run: the last run.
        model_path: what a user gives to `hierfl predict`: the folder of the run, or of all runs.
        held_out: by device, the last rows of the samples that the last run held out.
        trained_on: by device, the last rows of the samples that any run so far trained on.
        cloud_rows: the last rows of the cloud's samples, if it has data.
        shares: by device, the last rows of its part of a partitioned data set in the last run.
        answers: what `hierfl predict` has answered so far, by model and name of the log.
        input_files: the files that it was given, by problem and name of the log.
    """

    problem: Problem
    folder: Path
    run: hierfl.Run
    model_path: Path
    held_out: dict[str, set[int]]
    trained_on: dict[str, set[int]]
    cloud_rows: set[int]
    shares: dict[str, set[int]]
    answers: dict[tuple[Path, str], np.ndarray] = field(default_factory=dict)
    input_files: dict[tuple[Problem, str], list[Path]] = field(default_factory=dict)


def make_topology(problem: Problem, folder: Path, boards: Sequence[str] = ()) -> hierfl.Topology:
    """Return the topology of a problem's case, with its data and modules in a folder."""
    case = problem.case
    edges = build_edges(case)
    dotted = BASE_KEYS | {
        "folder": str(folder),
        "edges": edges,
        "data.root": str(folder / "data" / (SHARED if problem.is_shared else "{name}")),
        "data.dataset": problem.get_reader_keys(),
        "algorithm.lr": LEARNING_RATES[case["algorithm"]],
    }
    if case["algorithm"] == "ef-muon" and case["overlap"] == "off":  # as without an `lr`
        dotted["algorithm.adapt_lr"] = True
    if problem.task == "reconstruction":
        dotted["model"] = {"autoencoder": {"hidden": [32]}}
        dotted["algorithm.lr"] *= _choose_reconstruction_rate_factor(problem)
        if problem.window > 1:
            # A window has three times the outputs. In 80 steps, plain PyTorch's SGD on the pooled
            # windows only reaches the limit of quality, and so would leave no room for any feature.
            dotted["algorithm.rounds"] *= 2
    for name, value in case.items():
        dotted |= FEATURES[name].values[value]
    if is_masked(case) and "mobility" in dotted:
        dotted["mobility"] = "commuters:swap_two_devices"
    if problem.window > 1:
        dotted["data.window"] = problem.window
    if problem.has_forecaster and "personal" in dotted:
        dotted["personal"] = ["head.output.*"]
    if boards:
        edges[0].get("edges", edges)[0]["gateway"] = {"devices": [*boards]}
        dotted["runtime"] = "process"
        if case["algorithm"] == "ef-muon":  # boards have its predecessor
            dotted["algorithm.name"] = "ef-lion"
    return hierfl.Topology(nest_keys(dotted, case["reader"]))


def _choose_reconstruction_rate_factor(problem: Problem) -> float:
    algorithm = problem.case["algorithm"]
    if algorithm == "hier-sgd":  # the loss is a mean over all outputs, so gradients are smaller
        return 3
    if algorithm == "ef-fedavg":  # its local steps and momenta oscillate at a higher rate
        return 1
    # A sign step moves each weight equally far, and a picture has each reading in eight pixels.
    return 1 / 3 if problem.has_pictures and not problem.has_encoder else 1


def train(
    problem: Problem,
    folder: Path,
    launchers: Launchers,
    earlier_rows: int | None = None,
    boards: Sequence[str] = (),
) -> Trained:
    """Train a problem's case.

    The run in `start_from` sees the first `earlier_rows` of each log, by default four fifths, and
    the first run of `repeat` some more. The devices in `boards` are boards, except in the run in
    `start_from`.
    """
    case = problem.case
    if is_noisy(case):
        pytest.importorskip("dp_accounting")
    folder.mkdir()
    shutil.copy(toy_encoder.__file__, folder)
    shutil.copy(commuters.__file__, folder)
    shutil.copy(dealer.__file__, folder)
    topology = make_topology(problem, folder, boards)
    runs = folder / "runs"
    trained_on = {name: set() for name in problem.devices}

    def run_on_rows(config: Config, out: Path, rows: int) -> dict[str, set[int]]:
        problem.write_node_files(folder / "data", rows)
        if config.runtime == "memory":
            hierfl.run(config, out=out, progress=False)
        else:
            _run_processes(resolve_config(config), out, problem, launchers)
        held_out = {}
        for name in problem.devices:
            data = load_node_data(hierfl.load_run(out).config, name)
            trained_on[name] |= _identify_rows(problem, name, data.train, data.data.columns)
            held_out[name] = _identify_rows(problem, name, data.test, data.data.columns)
            if name in boards:
                held_out[name] = _list_board_held_out_rows(config, rows)
        return held_out

    if case["start_from"] == "on":
        earlier = topology.replace(
            "algorithm.rounds=3",
            repeat=None,
            runtime="memory",
            edges=_without_least(build_edges(case)),
        )
        run_on_rows(earlier.config, folder / "earlier", earlier_rows or problem.rows * 4 // 5)
        topology = topology.replace(start_from=str(folder / "earlier"))
    config = topology.config
    out = runs
    if case["repeat"] == "on":
        first = NextRun.from_config(config, runs)
        run_on_rows(first.config, first.folder, problem.rows * 7 // 8)
        second = NextRun.from_config(config, runs)
        config = second.config
        out = second.folder
    held_out = run_on_rows(config, out, problem.rows)
    delete_old_runs(config, runs)  # as the commands do, so no property may rely on the first run
    run = hierfl.load_run(out)
    cloud = load_node_data(run.config, "cloud")
    cloud_rows = _identify_rows(problem, "cloud", cloud.test, cloud.data.columns)
    shares = {}
    if problem.is_shared:
        for name, positions in partition_node_data(run.config, cloud).items():
            share = cloud.train.take_subset(torch.from_numpy(positions))
            shares[name] = _identify_rows(problem, name, share, cloud.data.columns)
    return Trained(problem, folder, run, runs, held_out, trained_on, cloud_rows, shares)


def _list_board_held_out_rows(config: Config, rows: int) -> set[int]:
    """A board holds out blocks even of rows that do not resemble their neighbours."""
    ranges = choose_blocks(config, RowNumbers(rows), gap=0).ranges
    return {
        row
        for row in range(rows)
        for first, end, is_held_out in ranges
        if is_held_out and first <= row < end
    }


def _without_least(edges: list[dict[str, Any]]) -> list[dict[str, Any]]:
    edges[0].get("edges", edges)[0].pop("least", None)
    return edges


def _identify_rows(problem: Problem, name: str, samples: Any, columns: Any) -> set[int]:
    """Return the rows of a log at which samples end, by the values of their inputs.

    Which samples are held out is hierfl's choice, and all that the suite takes from it.
    """
    if samples is None:
        return set()
    batch = samples.get_batch(slice(0, len(samples)))
    inputs = np.asarray(batch[0] if isinstance(batch, tuple | list) else batch, float)
    features = problem.get_row_features(name)
    if "a" in columns:  # never missing, and unique
        found = inputs.reshape(len(inputs), -1, len(columns))[:, -1, [columns.index("a")]]
        known = features["a"][:, None]
    else:
        found = inputs.reshape(len(inputs), -1)
        known = np.stack([*features.values()], 1)
    distances = cdist(found / known.std(0), known / known.std(0), "chebyshev")
    assert distances.min(1).max() < 1e-3, f"{name} has a sample that is not in its files"
    rows: set[int] = set()
    for to_rows in distances:  # two pictures can be equal, and then both count
        nearest = np.flatnonzero(to_rows == to_rows.min()).tolist()
        rows.add(next((row for row in nearest if row not in rows), nearest[0]))
    return rows


class _OnRound(View):
    """Calls a function once, when a round has been evaluated."""

    def __init__(self, action: Any) -> None:
        self._action = action

    def handle(self, event: Any) -> None:
        if isinstance(event, RoundEvaluated) and self._action is not None:
            action = self._action
            self._action = None
            action()


@contextmanager
def _suspend_node(out: Path, name: str) -> Iterator[None]:
    """Stop the process of a node of the run in `out` until the block ends."""
    pid = next(pid for pid, text in nodes(out).items() if f"--name {name} " in f"{text} ")
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)


def _run_processes(config: Config, out: Path, problem: Problem, launchers: Launchers) -> None:
    """Run the nodes as processes; the cloud is killed and the run resumed if the case says so."""
    manager = launchers.for_runs
    late_manager = launchers.for_late_devices if problem.case["joining"] == "on" else None

    def find_process(name: str) -> ManagedProcess:
        return next(process for process in manager.running if process.command.name == name)

    def kill_cloud() -> None:
        find_process("cloud").handle.kill()

    def wait_for_devices_at_house(names: Sequence[str]) -> None:
        log = out / "logs" / "house.log"
        wait_until(lambda: all(f"{name} connected" in log.read_text() for name in names))

    def kill_second_edge() -> None:
        if problem.case["failover"] == "off":
            return
        # With a quorum, this short run would otherwise end before the devices give up their edge.
        with _suspend_node(out, "cloud"):
            find_process("shed").handle.kill()
            wait_for_devices_at_house(list_clusters(problem.case)["shed"])

    def start_late_device() -> None:
        other = find_process(problem.devices[0])
        late = problem.devices[-1]
        with _suspend_node(out, problem.devices[0]):  # the run waits for this device meanwhile
            kill_second_edge()
            arguments = [
                late if word == problem.devices[0] else word for word in other.command.arguments
            ]
            if config.repeat is None:  # as if started by hand, it then writes its model
                arguments.remove("--launched")
            log = out / "logs" / f"{late}.log"
            late_manager.start(replace(other.command, name=late, arguments=arguments, log=log))
            wait_for_devices_at_house([late])

    def launch(resume: bool, action: Any) -> None:
        with claim_run_folder(config, out, resume=resume, nodes=config.tree.roles):
            # The nodes that a case kills must stay away.
            unrestarted = config.model_copy(update={"restart": "never"})
            run_local(unrestarted, out=out, processes=manager, view=_OnRound(action), quiet=True)

    def count_voters() -> list[int]:
        return [sum(line["quorum"].values()) for line in hierfl.load_run(out).metrics]

    resumes = problem.case["resume"] == "on"
    # Otherwise, the cloud's metrics do not count as many voters as there are devices present.
    all_vote = all(problem.case[key] == "off" for key in PARTIAL_VOTE_FEATURES)
    if resumes:
        with pytest.raises(RunFailed, match="cloud"):
            launch(False, kill_cloud)
    if late_manager is None:
        launch(resumes, kill_second_edge)
        if problem.case["failover"] == "on" and all_vote:
            assert hierfl.load_run(out).metrics[-1]["quorum"] == {"house": len(problem.devices)}
        return
    try:
        launch(resumes, start_late_device)
        assert late_manager.running, "the run ended before the late device was started"
        late_manager.wait_for_next_exit()  # it writes its model first
    finally:
        late_manager.stop(late_manager.running)
    if all_vote:
        voters = count_voters()
        assert (voters[0], voters[-1]) == (len(problem.devices) - 1, len(problem.devices))
