"""Runs a recipe with a process for each node, and real sockets behind paced proxies."""

from __future__ import annotations

import json
import math
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean

import numpy as np

from benchmarks.common.stored_results import Result, load_or_measure
from benchmarks.time_to_score.conditions import DEVICES, EDGES, TUNING_SEED, USUAL_BATCH, Cell
from benchmarks.time_to_score.links import open_wires
from benchmarks.time_to_score.node import RUN_FILE
from benchmarks.time_to_score.recipes import FLOWER, MUON, Recipe, make_config
from benchmarks.time_to_score.shelf import Shelf
from hierfl.config import CLOUD, Config
from hierfl.deploy.launcher.local import build_node_command, run_local
from hierfl.errors import RunFailed
from hierfl.file_names import RunFiles
from hierfl.process.manager import PRELOADED_MODULES, ProcessManager, ProcessSpec, make_exit_error
from hierfl.process.ports import PortReservations

MAX_DEVICE_LATENESS = 0.03
"""The share by which the gradients of a valid run may exceed their fixed times."""

MAX_LINK_LATENESS_S = 0.001
"""By how much the deliveries of a valid run may be late on average."""

ATTEMPTS = 6

SPEED_CELL = Cell("equal", "calm")
SPEED_ROUNDS = 8

NODE_COMMAND = ("-m", "benchmarks.time_to_score.node")
NODE_MODULES = (
    *PRELOADED_MODULES,
    "hierfl.learning.runtime.torch_settings:configure_torch",
    "hierfl.learning.runtime.torch_settings:preload_optimizer",
    "benchmarks.time_to_score.training",
    "flwr.compat.client.app",
    "flwr.compat.server.app",
)


def start_process_manager() -> ProcessManager:
    """Return a manager whose fork server imports once what the nodes of all runs need."""
    environment = {"PYTHONPATH": str(Path(__file__).parents[2]), "FLWR_TELEMETRY_ENABLED": "0"}
    return ProcessManager(NODE_MODULES, environment)


class RealRunner:
    """Runs one recipe at a time.

    Attributes:
        folder: the folder in `out` with the files of the latest run.
    """

    def __init__(self, processes: ProcessManager, out: Path) -> None:
        self._processes = processes
        self._out = out
        self.folder = out / "latest-run"

    def measure_usual_cpu_s(self) -> float:
        """Return this machine's CPU seconds for a gradient of the usual batch, in a real run.

        All runs share this figure, so a device is equally slow for all methods. The gradients of
        `ef-muon` measure it, since they find the CPU's caches as cold as a message does.
        """

        def measure() -> Result:
            recipe = Recipe(MUON, batch_sizes=(USUAL_BATCH,) * len(DEVICES))
            return self._repeat_until_on_time(
                recipe, SPEED_CELL, TUNING_SEED, SPEED_ROUNDS, math.inf
            )

        return float(load_or_measure(self._out / "speed.json", measure)["gradient_cpu_s"])

    def run_on_time(self, recipe: Recipe, cell: Cell, seed: int, last_round: int) -> Result:
        """Run a recipe, and repeat the run if this machine has not kept the fixed times.

        Returns:
            `seconds` and `ip_bytes` (of a device) after each round; the `gradients_s` and
            `other_work_s` of each device's training thread; this machine's `gradient_cpu_s`;
            how late devices and links were; and the number of the `attempt`.

        Raises:
            RunFailed: if a node fails, or if no attempt is valid.
        """
        usual_cpu_s = self.measure_usual_cpu_s()
        return self._repeat_until_on_time(recipe, cell, seed, last_round, usual_cpu_s)

    def _repeat_until_on_time(
        self, recipe: Recipe, cell: Cell, seed: int, last_round: int, usual_cpu_s: float
    ) -> Result:
        for attempt in range(1, ATTEMPTS + 1):
            result = self._run(recipe, cell, seed, last_round, usual_cpu_s)
            late = f"gradients {result['device_lateness']:.1%}, "
            late += f"links {1000 * result['link_lateness_s']:.2f} ms late"
            print(f"{recipe.algorithm} on {cell.name}, seed {seed}: {late}", file=sys.stderr)
            if is_on_time(result):
                return result | {"attempt": attempt}
            limits = f"{MAX_DEVICE_LATENESS:.0%} and {1000 * MAX_LINK_LATENESS_S:g} ms"
            print(f"This run does not count, since the limits are {limits}.", file=sys.stderr)
        raise RunFailed(
            f"this machine is too busy for a real run: {late}",
            "Stop other programs, or put `sudo chrt --rr 2` before the command.",
        )

    def load_model(self, round_: int) -> np.ndarray:
        """Return the weights after a round of the latest run, float32[d]."""
        with np.load(self.folder / f"model-{round_}.npz") as saved:
            return np.array(saved["weights"])

    def _run(
        self, recipe: Recipe, cell: Cell, seed: int, last_round: int, usual_cpu_s: float
    ) -> Result:
        shutil.rmtree(self.folder, ignore_errors=True)
        self.folder.mkdir(parents=True)
        run = {"recipe": recipe, "cell": cell, "seed": seed, "last_round": last_round}
        (self.folder / RUN_FILE).write_text(json.dumps(run))
        is_flower = recipe.algorithm == FLOWER
        with PortReservations() as ports:
            keys = [f"{CLOUD}.address", *(f"edges.{edge}.address" for edge in EDGES)]
            addresses = [f"{key}={ports.reserve_port(key, '127.0.0.1:0')}" for key in keys]
            config = make_config(recipe, seed, addresses)
            (self.folder / RunFiles.CONFIG).write_text(config.to_yaml())
            shelf = Shelf(config, cell, self.folder, not is_flower, usual_cpu_s)
            with open_wires(shelf.wires) as proxies:
                run_nodes = self._run_flower if is_flower else self._run_hierfl
                run_nodes(config, dict(zip(DEVICES, proxies, strict=True)))
        start, *ends = map(self._read_model_time, range(last_round + 1))
        channels = shelf.channels.values()
        sent = np.array([row for channel in channels for row in channel.transmissions])
        sent = sent[sent[:, 0] > start]
        devices = [shelf.machines[name] for name in DEVICES]
        gradients_s = [device.training_core.counted.gradients_s for device in devices]
        return {
            "seconds": [end - start for end in ends],
            "ip_bytes": [sent[sent[:, 0] <= end, 1].sum() / len(DEVICES) for end in ends],
            "gradients_s": gradients_s,
            "other_work_s": [device.training_core.other_training_s for device in devices],
            "gradient_cpu_s": shelf.measure_gradient_cpu_s(),
            "device_lateness": sum(device.late_s for device in devices) / sum(gradients_s),
            "link_lateness_s": fmean(late for channel in channels for late in channel.late_s),
        }

    def _read_model_time(self, round_: int) -> float:
        with np.load(self.folder / f"model-{round_}.npz") as saved:
            return float(saved["at"])

    def _run_hierfl(self, config: Config, proxies: dict[str, str]) -> None:
        def build(role: str, name: str, sets: Sequence[str]) -> list[str]:
            command = build_node_command(role, name, sets, self.folder)
            if role == "device":
                edge = config.tree.parent_of(name)
                command += ["--set", f"edges.{edge}.address={proxies[name]}"]
            return [*NODE_COMMAND, str(self.folder), role, name, *command]

        run_local(config, out=self.folder, processes=self._processes, build=build, quiet=True)

    def _run_flower(self, config: Config, proxies: dict[str, str]) -> None:
        for name in (CLOUD, *DEVICES):
            role = config.tree.roles[name]
            command = [*NODE_COMMAND, str(self.folder), role, name, config.cloud.address]
            if role == "device":
                command.append(proxies[name])
            log = self.folder / RunFiles.LOGS / f"{name}.log"
            self._processes.start(ProcessSpec(role, name, command, log))
        while self._processes.running:
            ended = self._processes.wait_for_next_exit()
            if ended is not None and ended.exit_code:
                raise make_exit_error(ended)


def is_on_time(result: Result) -> bool:
    """Return whether a run's devices and links have kept their times closely enough."""
    return bool(
        result["device_lateness"] <= MAX_DEVICE_LATENESS
        and result["link_lateness_s"] <= MAX_LINK_LATENESS_S
    )
