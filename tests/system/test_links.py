"""A vote, a metered run and a Flower script go over all links of the table, side by side."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import numpy as np
import pytest

from tests.support.machines.links import (
    HUB,
    HUB_HOST,
    LINKS,
    SERVER_PORT,
    LinkKind,
    LinkNetwork,
    needs_links,
)
from tests.support.nodes.harness import hierfl, summary
from tests.support.waiting.events import LIMIT_S, wait_until
from tests.support.waiting.side_by_side import SideBySide

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900), needs_links]

NIGHT_S = 4 * LIMIT_S
"""The longest wait for a run."""

TOPOLOGY = "site/topology.yaml"

side_by_side = SideBySide(at_once=5)


def start_federation(network: LinkNetwork, options: str, *settings: str) -> None:
    """Start what `init` writes, with TLS, and with a device at the end of each link."""
    folder = network.folder
    for seed, name in enumerate(network.links):
        rows = np.random.default_rng(seed).normal(size=(200, 2))
        lines = [f"{a:.4f},{b:.4f},{'hot' if a > b else 'ok'}\n" for a, b in rows]
        (folder / "data" / name).mkdir(parents=True)
        (folder / "data" / name / "log.csv").write_text("".join(["a,b,state\n", *lines]))
    init = "init site --data data --task classification --target state --edges 1"
    made = hierfl(*f"{init} --hub {HUB_HOST} {options}".split(), cwd=folder)
    assert made.returncode == 0, made.stderr
    assert hierfl("certs", TOPOLOGY, "--out", "site/certs", cwd=folder).returncode == 0
    shared = [TOPOLOGY, *(f"--set={setting}" for setting in settings)]
    network.start_repeating_node(HUB, "cloud", "cloud", *shared, "--out=runs")
    network.start_repeating_node(HUB, "edge", "edge", *shared, "--name=edge-1", "--state=state")
    for name in network.links:
        own = [f"--set=edges.0.address={network.get_address(name)}", "--state", "state"]
        network.start_repeating_node(name, name, "device", *shared, *own, "--name", name)


@pytest.mark.parametrize(
    ("options", "runs"),
    [
        pytest.param("--repeat 24h", 1, id="vote"),
        pytest.param("--repeat 1s --metered", 2, id="metered"),
    ],
)
@pytest.mark.slow(cases=2)
@side_by_side
def test_every_device_counts_in_every_round(tmp_path: Path, options: str, runs: int) -> None:
    # The timeout only allows for a busy machine: no step of these devices comes near it.
    settings = "algorithm.rounds=4", "algorithm.edge_steps=2", "quorum.step_timeout=45"
    with LinkNetwork(tmp_path) as network:
        start_federation(network, options, *settings)
        first_round = tmp_path / "runs/1/metrics.jsonl"
        wait_until(lambda: first_round.exists() and first_round.stat().st_size, NIGHT_S)
        network.restart_far_end(2)
        for number in range(1, runs + 1):
            run = tmp_path / "runs" / str(number)
            wait_until((run / "summary.json").exists, NIGHT_S)
            assert summary(run)["devices"] == len(LINKS)
            assert "missed_rounds" not in summary(run)
        assert summary(tmp_path / "runs/1")["faults"]["reconnects"] > 0
        for name in LINKS:
            wait_until((tmp_path / f"state/{name}.model/model.safetensors").exists)


@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
@pytest.mark.slow(cases=2)
@side_by_side
def test_doctor_names_a_small_mtu_and_accepts_every_link(tmp_path: Path, has_tls: bool) -> None:
    narrow = {"up": LinkKind(mtu_up=1280), "down": LinkKind(mtu_down=1280)}
    narrow["both"] = LinkKind(mtu_up=1280, mtu_down=1280)
    security = "certs: certs" if has_tls else "insecure: true"
    tree = f"security: {{{security}}}\nedges: [{{name: east, devices: 1}}]"
    (tmp_path / "tree.yaml").write_text(tree)
    if has_tls:
        assert hierfl("certs", "tree.yaml", "--out", "certs", cwd=tmp_path).returncode == 0
    with LinkNetwork(tmp_path, LINKS | narrow) as network:
        network.start(HUB, "parent", [sys.executable, "-c", PARENT, network.get_address(HUB)])
        wait_until(lambda: "listening" in (tmp_path / "parent.log").read_text())
        doctors = {
            name: network.start(
                name, name, [sys.executable, "-c", DOCTOR, network.get_address(name)]
            )
            for name in network.links
        }
        for name, doctor in doctors.items():
            assert doctor.wait(LIMIT_S) == 0
            findings = (tmp_path / f"{name}.log").read_text()
            assert ("failure" in findings) == ("smaller MTU" in findings) == (name in narrow), name


LOAD_CONFIG = """
import pathlib, sys
from hierfl.config import load_config
config = load_config(pathlib.Path("tree.yaml"), [f"cloud.address={sys.argv[1]}"])
"""

PARENT = f"""{LOAD_CONFIG}
import signal
from hierfl.link.link_grid import LinkGrid
from hierfl.link.options import make_parent_options
with LinkGrid(**make_parent_options(config, "cloud")) as grid:
    print("listening at", grid.open())
    signal.pause()
"""

DOCTOR = f"""{LOAD_CONFIG}
from hierfl.deploy.doctor.tls import check_admission
for finding in check_admission(config, "east"):
    print(finding.format_line())
"""

SERVER = """
import json, sys
import numpy as np
import hierfl.flower as fl

class Strategy(fl.server.strategy.FedAvg):
    def aggregate_fit(self, server_round, results, failures):
        mean, metrics = super().aggregate_fit(server_round, results, failures)
        change = fl.common.parameters_to_ndarrays(mean)[0] - start
        print(json.dumps([len(results), len(failures), float(change.min()), float(change.max())]))
        return mean, metrics

start = np.random.default_rng(0).random(50_000, np.float32)
strategy = Strategy(
    min_fit_clients=5, min_available_clients=5, fraction_evaluate=0.0,
    initial_parameters=fl.common.ndarrays_to_parameters([start]),
)
fl.server.start_server(server_address=sys.argv[1], strategy=strategy)
"""

CLIENT = """
import sys
import hierfl.flower as fl

class Client(fl.client.NumPyClient):
    def fit(self, parameters, config):
        return [parameters[0] + int(sys.argv[2])], 1, {}

fl.client.start_client(server_address=sys.argv[1], client=Client().to_client())
"""


@side_by_side
def test_a_flower_script_moves_200_kb_each_way_over_every_link(tmp_path: Path) -> None:
    with LinkNetwork(tmp_path) as network:
        clients = [
            network.start(name, name, [sys.executable, "-c", CLIENT, network.get_address(name), n])
            for n, name in zip("12345", LINKS, strict=True)
        ]
        wait_until(lambda: network.forwarder.closed_count)  # the far end comes later
        address = f"{HUB_HOST}:{SERVER_PORT}"
        server = network.start(HUB, "server", [sys.executable, "-c", SERVER, address])
        assert [process.wait(NIGHT_S) for process in (server, *clients)] == [0] * 6
        assert all(network.count_bytes(name) > 300_000 for name in LINKS)
    (line,) = (
        logged for logged in (tmp_path / "server.log").read_text().splitlines() if logged[:1] == "["
    )
    assert json.loads(line) == pytest.approx([5, 0, 3, 3], abs=1e-5)
