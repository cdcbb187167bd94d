"""Flower's own deployment on this machine: one SuperLink, its SuperNodes and an example app."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from hierfl.deploy.flower.programs import write_program_wrappers
from hierfl.deploy.flower.up import PRELOADED_MODULES
from hierfl.process.manager import ProcessManager
from tests.support.flower.engine import HURRIED_PATH
from tests.support.machines.ports import reserve_ports
from tests.support.nodes.harness import ENVIRONMENT
from tests.support.waiting.events import wait_for_port, wait_until

EXAMPLE = Path(__file__).parents[3] / "examples" / "flower-app"


def tool(name: str) -> str:
    """Return the path of one of Flower's commands."""
    return str(Path(sys.executable).parent / name)


@contextmanager
def flower(tmp_path: Path, nodes: int, *, is_hurried: bool = False) -> Iterator[dict[str, str]]:
    """Start a SuperLink and SuperNodes; yield the environment in which `here` is their name.

    Without nodes, the SuperLink runs Flower's simulation. `is_hurried` is not for benchmarks: the
    process for each message is then a fork that has PyTorch, and `hurried_flower` shortens pauses.
    """
    home = tmp_path / "flower"
    home.mkdir()
    port, *node_ports = reserve_ports(1 + nodes)
    address = f"127.0.0.1:{port}"
    (home / "config.toml").write_text(
        f'[superlink]\ndefault = "here"\n[superlink.here]\naddress = "{address}"\ninsecure = true\n'
    )
    environment = ENVIRONMENT | {
        "FLWR_HOME": str(home),
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
    }
    with ExitStack() as running, (home / "log").open("wb") as log:
        if is_hurried:
            wrappers = write_program_wrappers(home)
            environment["PATH"] = f"{wrappers}:{environment['PATH']}"
            environment["PYTHONPATH"] = HURRIED_PATH
            imports = [*PRELOADED_MODULES, "torch", "torch._dynamo", "sklearn.datasets"]
            fork_server = running.enter_context(ProcessManager(imports, environment))
            fork_server.send_setup_request({"listen": str(wrappers)})

        def start(*command: str) -> None:
            process = subprocess.Popen(
                command, env=environment, stdout=log, stderr=log, start_new_session=True
            )
            running.callback(end, process)

        start(
            tool("flower-superlink"),
            "--insecure",
            "--port",
            str(port),
            "--disable-runtime-dependency-installation",
            *([] if nodes else ["--simulation"]),
        )
        wait_for_port(port)
        if is_hurried:  # until then, the wrappers start new Pythons
            wait_until((wrappers / "socket").exists)
        for index in range(nodes):
            start(
                tool("flower-supernode"),
                "--insecure",
                "--superlink",
                address,
                "--port",
                str(node_ports[index]),
                "--node-config",
                f"partition-id={index} num-partitions={nodes}",
            )
        yield environment


def end(process: subprocess.Popen[bytes]) -> None:
    """End a process and what it has started."""
    os.killpg(process.pid, signal.SIGKILL)
    process.wait()
