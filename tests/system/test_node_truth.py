"""nodes.csv agrees within 10% with the clients' own clocks, the link, the meter and the kernel.

The device `slow` computes for long, and `far` is behind a slow link. Each notes the seconds that it
has really slept, since a busy machine wakes it late.
"""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
import yaml

from hierfl.runs.node_table import NodeRow, read_node_table
from tests.support.apps.flower_apps import write_app
from tests.support.machines.links import (
    HUB,
    HUB_HOST,
    SERVER_PORT,
    LinkKind,
    LinkNetwork,
    needs_links,
)
from tests.support.nodes.harness import TINY_DATA, command, metrics
from tests.support.waiting.events import LIMIT_S, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(600), needs_links]

ROUNDS = 3
STEPS = 3
WATTS = 4.5
METER = f"echo {WATTS}"
PARENT = f"{HUB_HOST}:{SERVER_PORT}"

SLOW_LINK = LinkKind(round_trip_s=0.1, bits_per_s=200_000)
"""A model fits into the link's queue, so no packet is sent twice. TCP's first window fills the
link, so a transfer takes one round trip and the time of its bytes."""

WORK = """
import time

def work(name, seconds):
    started_at = time.monotonic()
    time.sleep(seconds if name == "slow" else 0.1)
    with open(f"{FOLDER}/{name}.seconds", "a") as file:
        print(time.monotonic() - started_at, file=file)
"""

TASK = """
import sys
from hierfl.learning.training.tasks import Classification

class Sleeping(Classification):
    def loss(self, model, batch):
        if model.training and sys.argv[1] == "device":
            work(sys.argv[-1], 1.0)
        return super().loss(model, batch)
"""

CLIENT = """
import numpy as np
from flwr.client import NumPyClient
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerConfig
from flwr.server.strategy import FedAvg

class Client(NumPyClient):
    def __init__(self, name):
        self.name = name

    def fit(self, parameters, config):
        work(self.name, 2.5)
        return [parameters[0] + 1], 1, {}

def make_strategy(clients):
    model = ndarrays_to_parameters([np.random.default_rng(0).random(10_000, np.float32)])
    return FedAvg(
        initial_parameters=model,
        min_fit_clients=clients,
        min_available_clients=clients,
        fraction_evaluate=0,
    )
"""

APP = f"""
from flwr.client import ClientApp
from flwr.server import ServerApp, ServerAppComponents

client = ClientApp(lambda context: Client(context.node_config["name"]).to_client())
server = ServerApp(
    server_fn=lambda context: ServerAppComponents(
        strategy=make_strategy(2), config=ServerConfig({ROUNDS})
    )
)
"""

SCRIPT = f"""
import sys
import flwr
import hierfl.flower as fl

if sys.argv[1] == "server":
    fl.server.start_server(
        server_address="127.0.0.1:4700",
        strategy=make_strategy(3),
        config=ServerConfig({ROUNDS}),
        nodes_csv="run/nodes.csv",
        meter="{METER}",
    )
elif sys.argv[1] == "unchanged":
    flwr.client.start_client(server_address="{PARENT}", client=Client("unchanged").to_client())
else:
    fl.client.start_client(server_address="{PARENT}", client=Client(sys.argv[1]), meter="{METER}")
"""


def add_work(folder: Path, code: str) -> str:
    return f"FOLDER = {str(folder)!r}\n{WORK}{code}"


def count_later_bytes(network: LinkNetwork) -> dict[str, int]:
    """Return the kernel's bytes on each link, in the rounds after the first."""
    file = network.folder / "run/nodes.csv"
    counts = []
    for round_ in (1, ROUNDS):
        wait_until(lambda t=round_: t in read_node_table(file).column("round"), 3 * LIMIT_S)
        counts.append({name: network.count_bytes(name) for name in network.links})
    return {name: counts[1][name] - counts[0][name] for name in network.links}


def run_topology(network: LinkNetwork, keys: dict, *settings: str) -> tuple[list[NodeRow], int]:
    """Return the rows, and the kernel's bytes on the slow link after the first round."""
    tree = {
        "security": {"insecure": True},
        "quorum": {"step_timeout": 60},
        "meter": {"*": METER},
        "cloud": {"address": "127.0.0.1:4700"},
        "edges": [{"name": "hall", "address": PARENT, "devices": list(network.links)}],
    }
    (network.folder / "tree.yaml").write_text(yaml.safe_dump(tree | keys))
    shared = ["tree.yaml", *(f"--set={setting}" for setting in settings)]
    cloud = network.start(HUB, "cloud", command("cloud", *shared, "--out", "run"))
    shared += ["--state", "state", "--name"]
    network.start(HUB, "hall", command("edge", *shared, "hall"))
    for name in network.links:
        network.start(name, name, command("device", *shared, name))
    carried = count_later_bytes(network)
    assert cloud.wait(3 * LIMIT_S) == 0, (network.folder / "cloud.log").read_text()
    rows = list(read_node_table(network.folder / "run/nodes.csv"))
    total = metrics(network.folder / "run")[-1]["node_costs"]["joules"]
    wall_s = metrics(network.folder / "run")[-1]["wall_s"]
    assert total == pytest.approx(4 * WATTS * wall_s, rel=0.1)
    return rows, carried["far"]


def add_up(rows: list[NodeRow], node: str, *columns: str, first_round: int = 1) -> float:
    chosen = [row for row in rows if node in row.node and row.round >= first_round]
    assert [row.round for row in chosen] == list(range(first_round, ROUNDS + 1))
    return sum(getattr(row, column) for row in chosen for column in columns)


def read_slept_seconds(network: LinkNetwork, name: str, calls: int) -> float:
    return sum(map(float, (network.folder / f"{name}.seconds").read_text().split()[-calls:]))


def check_rows(
    network: LinkNetwork, rows: list[NodeRow], carried: int, slow: str, far: str, calls: int
) -> None:
    """Compare the rounds after the first, in which PyTorch and TCP warm up."""
    later = ROUNDS - 1
    link = network.links["far"]
    slept_s = read_slept_seconds(network, "slow", later * calls)
    sent = add_up(rows, far, "bytes_up", "bytes_down", first_round=2)
    exchanges = calls + (calls > 1)  # a round of votes begins with the model
    carried_s = later * exchanges * link.round_trip_s + 8 * sent / link.bits_per_s
    pairs = {
        "compute": (add_up(rows, slow, "compute_s", first_round=2), slept_s),
        "transfer": (add_up(rows, far, "transfer_s", first_round=2), carried_s),
        "bytes": (sent, carried),
    }
    print({name: round(ours / true, 3) for name, (ours, true) in pairs.items()})
    for name, (ours, true) in pairs.items():
        assert ours == pytest.approx(true, rel=0.1), name
    assert add_up(rows, slow, "transfer_s", first_round=2) < 0.2 * slept_s
    assert add_up(rows, far, "compute_s", first_round=2) < 0.3 * carried_s
    lengths = {row.round: row.compute_s + row.wait_s for row in rows if row.role == "cloud"}
    for row in rows:
        if not row.estimated:
            spent_s = row.compute_s + (row.transfer_s or 0) + row.wait_s
            assert spent_s == pytest.approx(lengths[row.round], rel=0.1)
            assert row.joules == pytest.approx(WATTS * spent_s, rel=0.1)
            assert row.memory > 10**7
    assert add_up(rows, slow, "cpu_s", first_round=2) < 0.2 * slept_s


def test_the_rows_of_votes_are_true(tmp_path: Path) -> None:
    (tmp_path / "sleeping.py").write_text(add_work(tmp_path, TASK))
    keys = {
        "task": "sleeping:Sleeping",
        "model": {"mlp": {"hidden": [300, 300]}},
        "algorithm": {"rounds": ROUNDS, "edge_steps": STEPS},
    }
    with LinkNetwork(tmp_path, {"slow": LinkKind(), "far": SLOW_LINK}) as network:
        rows, carried = run_topology(network, keys, *TINY_DATA)
        check_rows(network, rows, carried, "slow", "far", STEPS)
    assert not any(row.estimated for row in rows)


def test_the_rows_of_a_flower_app_are_true(tmp_path: Path) -> None:
    app = write_app(tmp_path / "app", add_work(tmp_path, CLIENT + APP))
    keys = {"app": {"path": str(app), "node_config": {"name": "{name}"}}}
    with LinkNetwork(tmp_path, {"slow": LinkKind(), "far": SLOW_LINK}) as network:
        rows, carried = run_topology(network, keys)
        check_rows(network, rows, carried, "slow", "far", 1)
    assert not any(row.estimated for row in rows)


def test_the_rows_of_scripts_behind_an_edge_are_true(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(add_work(tmp_path, CLIENT + SCRIPT))
    links = {"slow": LinkKind(), "far": SLOW_LINK, "unchanged": LinkKind()}
    with LinkNetwork(tmp_path, links) as network:
        server = network.start(HUB, "server", [sys.executable, "script.py", "server"])
        edge = ["flower", "edge", "--listen", PARENT, "--server", "127.0.0.1:4700"]
        network.start(HUB, "edge", command(*edge, "--meter", METER))
        wait_until(lambda: "is hierfl's" in (tmp_path / "edge.log").read_text())
        for name in links:
            network.start(name, name, [sys.executable, "script.py", name])
        carried = count_later_bytes(network)
        assert server.wait(3 * LIMIT_S) == 0, (tmp_path / "server.log").read_text()
        rows = list(read_node_table(tmp_path / "run/nodes.csv"))
        check_rows(network, rows, carried["far"], "@10.77.1.1", "@10.77.2.1", 1)
        seen = add_up(rows, "@10.77.3.1", "bytes_up", "bytes_down")
        assert seen == pytest.approx(network.count_bytes("unchanged"), rel=0.1)
    (edge_name,) = {row.node for row in rows if row.role == "edge"}
    assert {row.parent for row in rows if row.role == "device"} == {edge_name}
    unchanged = [row for row in rows if row.estimated]
    assert {(row.estimated, row.transfer_s, row.cpu_s) for row in unchanged} == {
        (("compute_s",), None, None)
    }
    assert add_up(unchanged, "@10.77.3.1", "compute_s") >= 0.1 * ROUNDS
