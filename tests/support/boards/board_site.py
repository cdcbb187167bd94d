"""A federation with boards, as folders and processes of this machine."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest
import yaml
from safetensors.numpy import load_file

from hierfl.clients.micro.board_folder import BoardOptions, write_board_folder
from hierfl.config import load_config
from hierfl.process.manager import ManagedProcess, ProcessManager, ProcessSpec
from hierfl.process.ports import PortReservations
from hierfl.tls.authority import make_certificates
from tests.support.boards.boards import BEST_COMMAND, hierfl_micro, make_topology, write_rows
from tests.support.nodes.harness import ENVIRONMENT, command
from tests.support.nodes.warm_runs import make_node_command
from tests.support.waiting.events import wait_until

LIMIT_S = 400


class Site:
    """A federation whose nodes are started one by one, and whose boards have their own folders."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder = folder
        self.out = folder / "run"
        self._stack = stack
        self._ports = stack.enter_context(PortReservations())
        with pytest.MonkeyPatch.context() as patch:
            if os.environ.get("HIERFL_TEST_MACOS"):  # only Linux can run the fork server
                patch.setattr(sys, "platform", "darwin")
            self._processes = stack.enter_context(ProcessManager(environment=ENVIRONMENT))

    def configure(self, name: str, keys: dict[str, Any], tls: bool = False) -> None:
        """Write the topology, the data, the certificates and the boards' folders."""
        self.home = self.folder / name
        self.out = self.home / "run"
        self.topology = self.home / "topology.yaml"
        self.home.mkdir()
        keys["cloud"] = {"address": self._reserve()}
        self._add_addresses(keys["edges"])
        if tls:
            keys["security"] = {"certs": str(self.home / "certs")}
        self.topology.write_text(yaml.safe_dump(keys))
        self.config = load_config(self.topology)
        if tls:
            make_certificates(self.config, self.home / "certs")
        for seed, device in enumerate(self.config.tree.devices):
            write_rows(self.folder / "data" / device, seed)
            if device.startswith("b-"):
                write_board_folder(self.config, device, self.home / device, BoardOptions())

    def _reserve(self) -> str:
        return self._ports.reserve_port("", "127.0.0.1:0")

    def _add_addresses(self, edges: list[dict[str, Any]]) -> None:
        for edge in edges:
            edge["address"] = self._reserve()
            if "gateway" in edge:
                edge["gateway"]["address"] = self._reserve()
            self._add_addresses(edge.get("edges", []))

    def start(self, role: str, name: str, *options: str) -> ManagedProcess:
        place = ["--out", self.out] if role == "cloud" else ["--state", self.home / "state"]
        make_command = make_node_command if self.config.repeat else command
        _python, *arguments = make_command(role, self.topology, "--name", name, *place, *options)
        return self.start_python(role, name, arguments)

    def start_python(self, role: str, name: str, arguments: Sequence[object]) -> ManagedProcess:
        log = self.home / f"{name}.log"
        return self._processes.start(ProcessSpec(role, name, [*map(str, arguments)], log))

    def start_board(
        self, name: str, command: Sequence[str] = BEST_COMMAND, port: int | None = None
    ) -> subprocess.Popen[bytes]:
        log = self._stack.enter_context((self.home / f"{name}.log").open("ab"))
        board = subprocess.Popen(
            [*command, "main.py"],
            cwd=self.home / name,
            stdin=subprocess.DEVNULL if port is None else port,
            stdout=log if port is None else port,
            stderr=log,
        )
        self._stack.callback(board.wait)
        self._stack.callback(board.kill)
        return board

    def read_log(self, name: str) -> str:
        return (self.home / f"{name}.log").read_text()

    def wait(self, condition: Callable[[], object]) -> None:
        """Wait for a condition; a traceback ends the wait, since nodes would try again forever."""

        def is_met() -> bool:
            assert not any("Traceback" in log.read_text() for log in self.home.glob("*.log"))
            return bool(condition())

        wait_until(is_met, LIMIT_S)

    def hold_after_round(self, number: int, board: subprocess.Popen[bytes]) -> None:
        """Let a board work until a round is over, and stop it, so that the run cannot end."""
        file = self.out / "metrics.jsonl"
        deadline = time.monotonic() + LIMIT_S
        board.send_signal(signal.SIGCONT)
        while not file.exists() or file.read_text().count("\n") < number:
            assert time.monotonic() < deadline
            time.sleep(0.005)
        board.send_signal(signal.SIGSTOP)
        assert not (self.out / "summary.json").exists()

    def finish(self, *nodes: ManagedProcess | subprocess.Popen[bytes]) -> None:
        for node in nodes:
            if isinstance(node, subprocess.Popen):
                self.wait(lambda: node.poll() is not None)  # noqa: B023
                assert node.returncode == 0
            else:
                self.wait(lambda: node.exit_code is not None)  # noqa: B023
                assert node.exit_code == 0, node.format_log_tail()

    def has_model(self, board: str, file: Path | None = None) -> bool:
        """Return whether a board's flash has the run's model, to the last bit."""
        tensors = load_file(file or self.out / "model.safetensors")
        names = sorted(tensors, key=lambda name: (name[0], "bias" in name))
        weights = np.concatenate([tensors[name].ravel() for name in names]).tobytes()
        stored = self.home / board / hierfl_micro.MODEL_FILE
        return stored.exists() and weights in stored.read_bytes()


def make_keys(site: Site, task: str = "classification", **algorithm: Any) -> dict[str, Any]:
    usual = {"name": "hier-signsgd", "lr": 0.03, "batch_size": 8, "edge_steps": 8, "rounds": 6}
    algorithm = usual | algorithm
    keys = make_topology(site.folder / "data", task, algorithm=algorithm)
    if task == "classification":
        keys["model"] = {"mlp": {"hidden": [8]}}
    return keys


def find_gateway(site: Site) -> psutil.Process:
    words = {"--gateway", str(site.topology)}
    for child in psutil.Process().children(recursive=True):
        # A killed board, or a node of a test that runs beside this one, may have ended by now.
        with suppress(psutil.NoSuchProcess):
            if words <= {*child.cmdline()}:
                return child
    raise AssertionError(f"no gateway runs for {site.topology}")
