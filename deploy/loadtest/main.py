"""`hierfl loadtest`: runs the processes of a load test, and prints the measured figures."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from tempfile import TemporaryDirectory

from hierfl.config.dotted import changed
from hierfl.deploy.launcher.supervisor import Supervisor
from hierfl.deploy.loadtest.figures import Figures, Measured
from hierfl.deploy.loadtest.load import Load, check, write_config
from hierfl.deploy.loadtest.shown import draw, show
from hierfl.errors import ConfigError
from hierfl.process.ports import Ports
from hierfl.process.processes import Command, Processes
from hierfl.process.resources import available_memory, core_count

IMPORTS = ("hierfl.deploy.loadtest.node",)
"""Modules that the warm process imports; torch is not among them."""

FIGURES, PICTURE = "loadtest.json", "loadtest.png"


def host_count(load: Load) -> int:
    """Return the number of processes that run devices: without `hosts`, one per processor."""
    return load.hosts or min(load.devices, core_count())


def measure(load: Load, folder: Path) -> tuple[Measured, Figures]:
    """Run a load test.

    Args:
        load: the parameters.
        folder: an empty folder for all files of its processes.

    Raises:
        HierflError: if a process fails.
    """
    hosts = host_count(load)
    ram, _ = available_memory()
    (folder / "meters").mkdir(parents=True)
    (folder / "checkpoints").mkdir()
    with Ports() as ports, Processes(IMPORTS) as processes:
        config = load.config()
        addresses = {key: ports.fix(key, address) for key, address in config.addresses().items()}
        write_config(changed(config, addresses), folder / "config.json")
        Supervisor(processes, restart=load.kill is not None).run(_commands(load, hosts, folder))
    measured = Measured.read(load, folder / "meters")
    return measured, measured.figures(core_count(), ram)


def _commands(load: Load, hosts: int, folder: Path) -> list[Command]:
    def command(role: str, name: str, told: int) -> Command:
        arguments = [
            "-m",
            "hierfl.deploy.loadtest",
            role,
            name,
            str(folder),
            str(load.parameters),
            str(told),
        ]
        shown = (2,) if role == "cloud" else ()
        return Command(role, name, arguments, folder / "logs" / f"{name}.log", shown)

    role = "devices" if load.hosts is None else "hosts"
    killed = {load.kill.edge: load.kill.step} if load.kill else {}
    return [
        command("cloud", "cloud", 0),
        *(command("edge", name, killed.get(name, 0)) for name in load.tree()),
        *(command(role, f"devices-{i}", hosts) for i in range(hosts)),
    ]


@contextmanager
def _folder(out: Path | None) -> Iterator[Path]:
    if out is None:
        with TemporaryDirectory(prefix="hierfl-loadtest-") as folder:
            yield Path(folder)
        return
    try:
        out.mkdir(parents=True, exist_ok=True)
        if any(out.iterdir()):
            raise ConfigError("--out", f"{out} is not empty", "Give another folder.")
    except OSError as error:
        raise ConfigError("--out", f"{out}: {error.strerror}") from None
    yield out


def loadtest(load: Load, out: Path | None, as_json: bool) -> None:
    """Run a load test, and print the figures.

    Args:
        load: the parameters.
        out: the folder for the figures, the plot and the logs; None: only the table is printed.
        as_json: print JSON instead of the table.

    Raises:
        ConfigError: if this machine lacks the resources; nothing has been started or written.
        HierflError: if a process fails.
    """
    check(load, host_count(load))
    with _folder(out) as folder:
        measured, figures = measure(load, folder.absolute())
        text = json.dumps(asdict(figures), indent=2)
        print(text) if as_json else show(figures, sys.stdout)
        if out is not None:
            (out / FIGURES).write_text(text + "\n", encoding="utf-8")
            print(draw(measured, out / PICTURE), file=sys.stderr)
