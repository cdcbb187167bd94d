"""Runs examples/flower-scripts as processes, and computes the loss that they must reach."""

import re
import runpy
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest
import yaml

from hierfl.process.ports import PortReservations, wait_until_listening
from tests.support.nodes.harness import ENVIRONMENT
from tests.support.waiting.events import LIMIT_S

EXAMPLE = Path(__file__).parents[3] / "examples" / "flower-scripts"

ROOT = Path(__file__).parents[3]

HIDE_TORCH = """
import runpy, sys
sys.modules.update(torch=None, torchvision=None)
del sys.argv[0]
if sys.argv[0] == "hierfl":
    runpy.run_module("hierfl", run_name="__main__")
else:
    runpy.run_path(sys.argv[0], run_name="__main__")
"""
"""Runs `hierfl` or a script in such a way that an import of PyTorch fails."""


def finish(process, code=0):
    output, _ = process.communicate(timeout=LIMIT_S)
    assert process.returncode == code, output
    return output


def start_without_torch(command, folder, python=sys.executable):
    arguments = [python, "-c", HIDE_TORCH, *command.removeprefix("python ").split()]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    return subprocess.Popen(arguments, cwd=folder, env=ENVIRONMENT, **pipes)


def check_compose_commands(folder, python=sys.executable):
    """Run each service of the example as a process; one client uses hierfl's import."""
    shutil.copytree(EXAMPLE, folder)
    ours = (folder / "client.py").read_text().replace("import flwr as", "import hierfl.flower as")
    (folder / "ours.py").write_text(ours)
    services = yaml.safe_load((folder / "compose.yml").read_text())["services"]
    services["west-1"]["command"] = services["west-1"]["command"].replace("client.py", "ours.py")
    with ExitStack() as stack:
        ports = stack.enter_context(PortReservations())
        addresses = {name: ports.reserve_port("", "127.0.0.1:0") for name in services}
        processes = []
        for name, service in services.items():
            for needed in service.get("depends_on", ()):
                wait_until_listening("127.0.0.1", int(addresses[needed].rpartition(":")[2]))
            command = service["command"].replace("0.0.0.0", name)
            command = re.sub(r"([\w-]+):\d+", lambda found: addresses[found[1]], command)
            processes.append(stack.enter_context(start_without_torch(command, folder, python)))
            stack.callback(processes[-1].kill)
        output, hub, *_ = map(finish, processes)
    assert "4 results and 0 failures" in output, output
    down, up = re.search(r"([\d.]+) bits per coordinate to the nodes, ([\d.]+)", hub).groups()
    assert float(down) < 8 and float(up) < 8, hub
    assert float(output.split()[-1]) == pytest.approx(compute_plain_loss(), rel=0.25), output


def compute_plain_loss():
    """Return the last loss of the example's federation as a plain loop of FedAvg."""
    clients = list(map(runpy.run_path(str(EXAMPLE / "client.py"))["Client"], range(4)))
    sizes = [len(client.y) for client in clients]
    (model,) = clients[0].get_parameters({})
    for _ in range(20):
        model = np.average([client.fit([model.copy()], {})[0][0] for client in clients], 0, sizes)
    return np.average([client.evaluate([model], {})[0] for client in clients], 0, sizes)
