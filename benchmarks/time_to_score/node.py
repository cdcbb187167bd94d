"""A process of a real run: `node FOLDER ROLE NAME ARGUMENT...`.

FOLDER has `RUN_FILE`. A device's gradients are metered, and the cloud saves each
model. Otherwise these are hierfl's nodes, whose command line follows NAME. For Flower's server and
clients, the server's address follows, and the address that a client dials.
"""

from __future__ import annotations

import json
import sys
import time
from functools import partial
from pathlib import Path

import numpy as np
from flwr.compat.client.app import start_client
from flwr.compat.server.app import start_server
from flwr.server import Server, ServerConfig, SimpleClientManager

from benchmarks.time_to_score.conditions import DEVICES, Cell
from benchmarks.time_to_score.flower_fedavg import LocalStepsClient, make_strategy
from benchmarks.time_to_score.recipes import FLOWER, Recipe
from benchmarks.time_to_score.slow_nodes import WorkMeter, meter_gradients
from benchmarks.time_to_score.training import ModelObserver, observe_cloud
from hierfl.config import Config, load_config
from hierfl.config.addresses import split_address
from hierfl.file_names import RunFiles
from hierfl.learning.training.node_data import load_node_data, require_facts
from hierfl.learning.training.setup import build_flat_model, make_trainer
from hierfl.numerics.rng import make_keyed_generator
from hierfl.process.ports import wait_until_listening
from hierfl.process.program import run_python_arguments

RUN_FILE = "benchmark.json"
"""The run's `recipe`, its `cell`, its `seed`, and its `last_round`."""


def save_model(
    folder: Path, meter: WorkMeter, last_round: int, round_: int, weights: np.ndarray
) -> bool:
    """Save a model with the monotonic time, and return whether the run should stop."""
    with meter.skip_work():
        np.savez(folder / f"model-{round_}.npz", weights=weights, at=time.monotonic())
    return round_ >= last_round


def serve_flower(
    recipe: Recipe, config: Config, address: str, rounds: int, on_model: ModelObserver
) -> None:
    """Run Flower's `start_server`, whose one stream is faster than Flower's engine."""
    data = load_node_data(config)
    initial = build_flat_model(config, data.task, require_facts(data)).weights
    strategy = make_strategy(recipe, initial, on_model)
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
    meter = WorkMeter(folder, name)
    meter.attach_process()
    on_model = partial(save_model, folder, meter, run["last_round"])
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
        draws = make_keyed_generator(run["seed"], name, 0, 0, "gradient time")
        with meter_gradients(usual_s, draws, meter):
            run_node()
    else:
        with observe_cloud(on_model):
            run_node()


if __name__ == "__main__":
    main()
