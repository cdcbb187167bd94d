"""hierfl on Windows: natively, or elsewhere with the command that WINDOWS_PYTHON names.

tests/README.md says how to have Python for Windows under Wine.
"""

from __future__ import annotations

import io
import os
import shlex
import shutil
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from threading import Thread

import pytest
import yaml
from safetensors.numpy import load_file

from hierfl.deploy.ssh.package import build_running_wheel
from hierfl.process.ports import PortReservations
from tests.support.nodes.harness import ENVIRONMENT, command, metrics, summary
from tests.support.waiting.events import wait_until

PYTHON = shlex.split(os.environ.get("WINDOWS_PYTHON", ""))
if not PYTHON and sys.platform == "win32":
    PYTHON = [sys.executable]

ROOT = Path(__file__).parents[2]

LIMIT_S = 900
"""Seconds for one wait: under Wine, importing PyTorch alone takes a minute on a busy machine."""

pytestmark = [
    pytest.mark.system,
    pytest.mark.slow,
    pytest.mark.timeout(3 * LIMIT_S),
    pytest.mark.skipif(not PYTHON, reason="WINDOWS_PYTHON names no Python for Windows"),
]


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Return a folder with hierfl as pip installs it."""
    place = tmp_path_factory.mktemp("site")
    zipfile.ZipFile(io.BytesIO(build_running_wheel()[1])).extractall(place)
    return str(place)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Return a folder as people name theirs."""
    place = tmp_path / "Müller data"
    place.mkdir()
    return place


@contextmanager
def started(
    arguments: list[str], log: Path, **environment: str
) -> Iterator[subprocess.Popen[bytes]]:
    """Start a program in the log's folder; it is ended with the block at the latest."""
    all_of = ENVIRONMENT | environment
    process = subprocess.Popen(
        arguments,
        cwd=log.parent,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env={key: text for key, text in all_of.items() if key != "WINDOWS_PYTHON"},
    )

    def copy() -> None:  # programs under Wine can write to pipes, not to files
        assert process.stdout is not None
        with log.open("ab", buffering=0) as file:
            for line in process.stdout:
                file.write(line)

    reader = Thread(target=copy, daemon=True)
    reader.start()
    try:
        yield process
    finally:
        process.terminate()
        process.wait(LIMIT_S)
        reader.join(LIMIT_S)


def ended(process: subprocess.Popen[bytes], log: Path) -> None:
    """Wait for a program's end, which must be a good one."""
    assert process.wait(LIMIT_S) == 0, log.read_text(errors="replace")


def test_two_devices_below_an_edge(folder: Path, installed: str) -> None:
    """One of them is killed and started again, and all have the same model at the end."""
    names = ["desk", "couch"]
    with PortReservations() as ports, ExitStack() as running:
        cloud, edge = (ports.reserve_port(key, "127.0.0.1:0") for key in ("cloud", "edge"))
        tree = {
            "name": "home",
            "model": "mlp",
            "data": {"dataset": "digits"},
            "algorithm": {"rounds": 20, "edge_steps": 5},
            "quorum": {"step_timeout": LIMIT_S, "round_timeout": LIMIT_S},
            "cloud": {"address": cloud},
            "edges": [{"name": "house", "address": edge, "devices": names}],
        }
        (folder / "tree.yaml").write_text(yaml.dump(tree), encoding="utf-8")

        def start(program: list[str], *node: str) -> subprocess.Popen[bytes]:
            log = folder / f"{node[-1]}.log"
            return running.enter_context(started([*program, *node], log, PYTHONPATH=installed))

        windows = [*PYTHON, "-m", "hierfl", "device", "tree.yaml", "--name"]
        others = [
            start(command("cloud", "tree.yaml"), "--out", "run"),
            start(command("edge", "tree.yaml"), "--name", "house"),
        ]
        desk, couch = (start(windows, name) for name in names)
        wait_until((folder / "run" / "metrics.jsonl").exists, LIMIT_S)
        wait_until(lambda: len(metrics(folder / "run")) >= 2, LIMIT_S)
        desk.terminate()
        desk.wait(LIMIT_S)
        assert len(metrics(folder / "run")) < 20, "the run was over too soon"
        desk = start(windows, "desk")
        for process, name in zip([*others, desk, couch], ["run", "house", *names], strict=True):
            ended(process, folder / f"{name}.log")
    assert summary(folder / "run")["rounds"] == 20
    model = load_file(folder / "run" / "model.safetensors")
    for name in names:
        own = load_file(folder / ".hierfl" / "home" / f"{name}.model" / "model.safetensors")
        assert own.keys() == model.keys()
        assert all((own[key] == model[key]).all() for key in model)


def test_a_process_per_node(folder: Path, installed: str) -> None:
    """`hierfl run`, and a Flower app."""
    tree = "model: mlp\ndata: {dataset: digits}\nalgorithm: {rounds: 2}\n"
    (folder / "tree.yaml").write_text(f"{tree}edges: [{{name: home, devices: 2}}]\n", "utf-8")
    shutil.copytree(ROOT / "examples" / "flower-app", folder / "app")
    flower = ["flower", "run", "app", "--nodes", "2", "--run-config", "num-server-rounds=2"]
    for arguments in (["run", "tree.yaml"], flower):
        log = folder / f"{arguments[0]}.log"
        with started([*PYTHON, "-m", "hierfl", *arguments], log, PYTHONPATH=installed) as process:
            ended(process, log)
        (run,) = (folder / "runs").iterdir()
        assert summary(run)["rounds"] == 2
        assert (run / "report.html").exists()
        shutil.rmtree(run)


def test_ctrl_c_ends_a_node_that_waits(folder: Path, installed: str) -> None:
    """Not every Python for Windows interrupts a main thread that waits for another one."""
    program = (
        "import signal, threading\n"
        "from hierfl.process.interrupts import install_interrupt_handlers\n"
        "install_interrupt_handlers()\n"
        "threading.Timer(0.1, signal.raise_signal, [signal.SIGINT]).start()\n"
        "try: threading.Event().wait()\n"
        "except KeyboardInterrupt: raise SystemExit(130)\n"  # as every command does
    )
    with started([*PYTHON, "-c", program], folder / "log", PYTHONPATH=installed) as process:
        assert process.wait(LIMIT_S) == 130
