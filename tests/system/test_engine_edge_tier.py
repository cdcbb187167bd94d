"""`flwr run` of an unchanged app with hierfl's edge tier, added by two lines."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.apps.flower_apps import write_app
from tests.support.apps.stock_apps import APPS, assert_equal, run_app, with_an_edge_tier
from tests.support.flower.engine import LIMIT_S, Engine, hurried_engine
from tests.support.waiting.events import line_with, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(400)]

NODES = ["--set", "edges.0.devices=2", "--set", "edges.1.devices=3"]


def test_fedavg_with_a_region_is_flat_fedavg(tmp_path: Path) -> None:
    app = shutil.copytree(APPS / "numpy", tmp_path / "app")
    flat = run_app(app, tmp_path, config="num-server-rounds=2")
    with_an_edge_tier(app)
    results = tmp_path / "flwr.json"
    inner = "edges: [{name: east, devices: 1}, {name: west, devices: 2}]"
    tree = f"edges=[{{name: north, {inner}}}, {{name: south, devices: 2}}]"
    with hurried_engine(tmp_path / "home", "--set", tree) as here:
        here.app = app
        with here.run(**{"num-server-rounds": 2, "results": str(results)}) as run:
            line_with(run, "Strategy execution finished")
            run.wait(LIMIT_S)
        links = ("north", "east", "west", "south")
        wait_until(lambda: all(here.status(link) == ["finished:completed"] for link in links))
    assert_equal(json.loads(results.read_text()), flat)


@pytest.fixture(scope="module")
def here(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    """One engine for the tests below. It polls until the file ends, so other tests go above."""
    with hurried_engine(tmp_path_factory.mktemp("home"), *NODES) as here:
        yield here


def test_flwr_run_with_two_lines_is_the_tree_of_accelerate(here: Engine, tmp_path: Path) -> None:
    """5 nodes at two edges; each edge runs 2 rounds per round of the cloud, and then ends."""
    app = shutil.copytree(APPS / "numpy", tmp_path / "app")
    ours = run_app(
        app, tmp_path, "--edges", "2", "--edge-rounds", "2", config="num-server-rounds=2"
    )
    with_an_edge_tier(app, "edge-rounds = 2")
    results = tmp_path / "flwr.json"
    here.app = app
    with here.run(**{"num-server-rounds": 2, "results": str(results)}) as run:
        line_with(run, "Strategy execution finished")
        run.wait(LIMIT_S)
    wait_until(lambda: "running" not in here.status("east") + here.status("west"))
    assert here.status("east") == here.status("west") == ["finished:completed"]
    assert_equal(json.loads(results.read_text()), ours)


PRIVATE_APP = """
import numpy as np
from flwr.client import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerApp, ServerAppComponents, strategy

inner = strategy.FedAvg(initial_parameters=ndarrays_to_parameters([np.ones(2)]))
private = strategy.DifferentialPrivacySIDEFixedClipping(inner, 1.0, 1.0, 2)
server = ServerApp(server_fn=lambda context: ServerAppComponents(strategy=private))
client = ClientApp()
"""


@pytest.mark.parametrize("side", ["ServerSide", "ClientSide"])
def test_a_refused_app_fails_in_flwr_run_with_the_reason(
    side: str, here: Engine, tmp_path: Path
) -> None:
    """Clipping at the server is found in the code; at the clients, in the first message."""
    app = write_app(tmp_path / "app", PRIVATE_APP.replace("SIDE", side))
    with_an_edge_tier(app, "edge-rounds = 2")
    here.app = app
    earlier = here.status("cloud")
    with here.run(results="") as run:
        assert "too small" in line_with(run, "hierfl's edge tier refuses this app")
        run.communicate(timeout=LIMIT_S)
    assert sorted(here.status("cloud")) == sorted([*earlier, "finished:failed"])
