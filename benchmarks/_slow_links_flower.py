"""Flower's FedAvg in `slow_links`: a SuperLink, and a SuperNode behind each device's link.

All devices form one cluster, and the SuperLink takes the place of the edge. Each device has the
same data as in the tree.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import threading
import time
from dataclasses import replace
from pathlib import Path

from benchmarks._slow_links_cell import Cell, Run, lines_of
from hierfl.config import Config, load_config
from hierfl.config.addresses import split_address
from hierfl.deploy.flower.commands import SuperLinkSpec, SuperNodeSpec
from hierfl.deploy.flower.programs import find_flower_program
from hierfl.deploy.flower.up import add_connections
from hierfl.deploy.testbed.build import build_testbed
from hierfl.deploy.testbed.topology import NetnsLayout
from hierfl.errors import RunFailed
from hierfl.planning.plan import resolve_config
from hierfl.process.fork_server import enter_network_namespace
from hierfl.process.manager import ProcessManager, ProcessSpec, make_exit_error
from hierfl.process.ports import wait_until_listening
from hierfl.runs import interface_counters

FEDAVG = "flower-fedavg"
ROOT = Path(__file__).parents[1]
APP = Path(__file__).with_name("flower_fedavg")
IMPORTS = ("flwr.app", "flwr.clientapp", "flwr.serverapp", "grpc")

SERVER = "server"
NODE_ADDRESS = "127.0.0.1:9094"
LOOK_S = 0.2
POLL_S = "0.01"
"""The interval at which Flower's SuperExecs look for tasks, in seconds; the default is 1."""


def run_fedavg(cell: Cell, folder: Path) -> Run:
    """Run FedAvg until it reaches the target.

    Raises:
        RunFailed: if it fails.
    """
    folder = folder.absolute()
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    config = _one_cluster(cell)
    (folder / "config.yaml").write_text(config.to_yaml())
    with (
        build_testbed(config, folder) as wiring,
        ProcessManager(IMPORTS, _environment(folder, wiring)) as processes,
    ):
        address = wiring.listen_addresses["edges.0.address"]
        link = SuperLinkSpec(SERVER, address, None)
        add_connections(folder, [link], [])
        devices = config.edges[0].devices
        nodes = [SuperNodeSpec("device", name, address, None, {}) for name in devices]
        commands = [_at(wiring, SERVER, link.build_command(folder / "logs", folder))]
        commands += [
            _at(wiring, node.name, node.build_command(folder / "logs", NODE_ADDRESS))
            for node in nodes
        ]
        for command in commands:
            processes.start(command)
        _await(wiring, address)
        complete = _train(cell, folder, wiring, processes)
        processes.stop(processes.running)
        lines = lines_of(folder)
    return Run(cell, lines, len(devices), complete)


def _one_cluster(cell: Cell) -> Config:
    tree = load_config(None, cell.sets).tree.clusters
    names = [name for devices in tree.values() for name in devices]
    homes = {edge: list(devices) for edge, devices in tree.items()}
    # JSON is YAML; the devices' data stays as it is in the tree.
    sets = [f"edges={json.dumps([{'name': SERVER, 'devices': names}])}"]
    sets.append(f"data.homes={json.dumps(homes)}")
    return resolve_config(load_config(None, [cell.links, *cell.sets, *sets]))


def _at(wiring: NetnsLayout, node: str, command: ProcessSpec) -> ProcessSpec:
    return replace(command, namespace=wiring.namespaces[node])


def _await(wiring: NetnsLayout, address: str) -> None:
    """Wait until the server is listening; only a thread can enter its network namespace."""

    def look() -> None:
        enter_network_namespace(wiring.namespaces[SERVER])
        wait_until_listening(*split_address(address))

    there = threading.Thread(target=look, daemon=True)
    there.start()
    there.join()


def _environment(home: Path, wiring: NetnsLayout) -> dict[str, str]:
    return {
        "FLWR_HOME": str(home),
        "FLWR_DISABLE_UPDATE_CHECK": "1",
        "FLWR_TELEMETRY_ENABLED": "0",
        "FLWR_SUPEREXEC_TASK_POLL_INTERVAL": POLL_S,
        "OMP_NUM_THREADS": "1",
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ.get('PATH', '')}",
        "PYTHONPATH": str(ROOT),
        interface_counters.SWITCH_NAMESPACE_VARIABLE: wiring.switch,
    }


def _train(cell: Cell, folder: Path, wiring: NetnsLayout, processes: ProcessManager) -> bool:
    """Run the app until it reaches the target; return whether it has run all rounds.

    Raises:
        HierflError: if it fails, or if another process ends early.
    """
    overrides = {"topology": str(folder / "config.yaml"), "results": str(folder / "metrics.jsonl")}
    file = folder / "overrides.toml"
    file.write_text("".join(f"{key} = {json.dumps(text)}\n" for key, text in overrides.items()))
    namespace = wiring.namespaces[SERVER]
    command = [
        "ip",
        "netns",
        "exec",
        namespace,
        find_flower_program("flwr"),
        "run",
        str(APP),
        SERVER,
    ]
    with (folder / "logs" / "flwr.log").open("wb") as log:
        run = subprocess.Popen(
            [*command, "--stream", "--run-config", str(file)],
            stdout=log,
            stderr=log,
            stdin=subprocess.DEVNULL,
            start_new_session=True,
            env={**os.environ, **_environment(folder, wiring)},
        )
        try:
            end = time.monotonic() + cell.limit
            while run.poll() is None and time.monotonic() < end:
                if any(line["accuracy"] >= cell.target for line in lines_of(folder)):
                    return False
                if ended := processes.wait_for_next_exit(time.monotonic() + LOOK_S):
                    raise make_exit_error(ended)
            if run.poll() is not None and not lines_of(folder):
                raise RunFailed(f"{cell.name} has failed", f"See {folder / 'logs'}.")
            return run.poll() is not None
        finally:
            run.kill()
            run.wait()
