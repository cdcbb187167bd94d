"""A process of a real run: `node FOLDER ROLE NAME ARGUMENT...`.

FOLDER has `RUN_FILE`. A device gets its fixed time for each gradient, and the cloud saves each
model. Otherwise these are hierfl's nodes, whose command line follows NAME. For Flower's server and
clients, the server's address follows, and the address that a client dials.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from unittest.mock import patch

import numpy as np
from flwr.compat.client.app import start_client
from flwr.compat.server.app import start_server
from flwr.server import Server, ServerConfig, SimpleClientManager

from benchmarks.time_to_score.conditions import DEVICES, Cell, compute_gradient_s
from benchmarks.time_to_score.flower_fedavg import LocalStepsClient, ObservedFedAvg
from benchmarks.time_to_score.priority import shift_priority
from benchmarks.time_to_score.recipes import FLOWER, Recipe
from benchmarks.time_to_score.training import ModelObserver, observe_cloud
from hierfl.config import Config, load_config
from hierfl.config.addresses import split_address
from hierfl.file_names import RunFiles
from hierfl.learning.training.node_data import load_node_data, require_facts
from hierfl.learning.training.setup import build_flat_model, make_trainer
from hierfl.learning.training.trainer import DeviceTrainer
from hierfl.process.ports import wait_until_listening
from hierfl.process.program import run_python_arguments

RUN_FILE = "benchmark.json"
"""The run's `recipe`, its `cell`, and its `last_round`."""


@contextmanager
def fix_gradient_time(usual_s: float, log: Path) -> Iterator[None]:
    """Let each gradient take its fixed time, and log that time and the excess, in seconds."""
    compute_gradient = DeviceTrainer.compute_gradient

    def compute_slowly(trainer: DeviceTrainer, generator: np.random.Generator) -> float:
        fixed_s = compute_gradient_s(usual_s, trainer.batch_size)
        due = time.monotonic() + fixed_s
        with shift_priority(-1):  # a gradient has time to spare, unlike another node's message
            loss = compute_gradient(trainer, generator)
        time.sleep(max(0.0, due - time.monotonic()))
        print(fixed_s, time.monotonic() - due, file=lines, flush=True)
        return loss

    with log.open("w") as lines, patch.object(DeviceTrainer, "compute_gradient", compute_slowly):
        yield


def save_model(folder: Path, last_round: int, round_: int, weights: np.ndarray) -> bool:
    """Save a model with the monotonic time, and return whether the run should stop."""
    np.savez(folder / f"model-{round_}.npz", weights=weights, at=time.monotonic())
    return round_ >= last_round


def serve_flower(
    recipe: Recipe, config: Config, address: str, rounds: int, on_model: ModelObserver
) -> None:
    """Run Flower's `start_server`, whose one stream is faster than Flower's engine."""
    data = load_node_data(config)
    initial = build_flat_model(config, data.task, require_facts(data)).weights
    strategy = ObservedFedAvg(recipe, initial, on_model)
    server = Server(client_manager=SimpleClientManager(), strategy=strategy)
    # By default, a machine with two cores lets only six clients train at a time.
    server.set_max_workers(len(DEVICES))
    start_server(server_address=address, server=server, config=ServerConfig(rounds))


def join_flower(recipe: Recipe, config: Config, name: str, server: str, proxy: str) -> None:
    """Run Flower's `start_client`."""
    data = load_node_data(config, name)
    trainer = make_trainer(config, name, data, require_facts(data))
    client = LocalStepsClient(recipe, config, name, trainer)
    wait_until_listening(*split_address(server))
    start_client(server_address=proxy, client=client.to_client(), insecure=True)


def main() -> None:
    """Run the node that the command line names."""
    folder = Path(sys.argv[1])
    role, name, *arguments = sys.argv[2:]
    run = json.loads((folder / RUN_FILE).read_bytes())
    recipe = Recipe(*run["recipe"])
    on_model = partial(save_model, folder, run["last_round"])
    run_node = partial(run_python_arguments, arguments)
    if recipe.algorithm == FLOWER:
        config = load_config(folder / RunFiles.CONFIG)
        if role == "cloud":
            run_node = partial(
                serve_flower, recipe, config, arguments[0], run["last_round"], on_model
            )
        else:
            run_node = partial(join_flower, recipe, config, name, *arguments)
    if role == "device":
        usual_s = Cell(*run["cell"]).usual_gradient_s[DEVICES.index(name)]
        with fix_gradient_time(usual_s, folder / f"{name}.gradients"):
            run_node()
    else:
        with observe_cloud(on_model):
            run_node()


if __name__ == "__main__":
    main()
