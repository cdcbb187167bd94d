"""`hierfl loadtest`: runs the processes of a load test, and shows its figures: a table, a plot."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO

from rich.console import Console
from rich.table import Table

from hierfl.config import CLOUD
from hierfl.config.dotted import changed
from hierfl.deploy.launcher.supervisor import Supervisor
from hierfl.deploy.loadtest.figures import Figures, Measured
from hierfl.deploy.loadtest.load import Load, check
from hierfl.errors import ConfigError
from hierfl.process.ports import Ports
from hierfl.process.processes import Command, Processes
from hierfl.process.resources import available_memory, core_count
from hierfl.report.plot import Curve, Panel, write
from hierfl.units import plural, size, timing

IMPORTS = ("hierfl.deploy.loadtest.node",)
"""Modules that the warm process imports; torch is not among them."""

WIDTH = 100


def measure(load: Load, folder: Path) -> tuple[Measured, Figures]:
    """Run a load test.

    Args:
        load: the parameters.
        folder: an empty folder for all files of its processes.

    Raises:
        HierflError: if a process fails.
    """
    ram, _ = available_memory()
    (folder / "meters").mkdir(parents=True)
    (folder / "checkpoints").mkdir()

    def command(name: str) -> Command:
        arguments = ["-m", "hierfl.deploy.loadtest", name, str(folder), json.dumps(asdict(load))]
        role, shown = name.partition("-")[0], (2,) if name == CLOUD else ()
        return Command(role, name, arguments, folder / "logs" / f"{name}.log", shown)

    names = [CLOUD, *load.tree(), *(f"devices-{i}" for i in range(load.processes))]
    with Ports() as ports, Processes(IMPORTS) as processes:
        config = load.config()
        addresses = {key: ports.fix(key, address) for key, address in config.addresses().items()}
        text = changed(config, addresses).model_dump_json()  # which is read faster than YAML
        (folder / "config.json").write_text(text, encoding="utf-8")
        Supervisor(processes, restart=load.kill is not None).run([*map(command, names)])
    measured = Measured(load, folder / "meters")
    return measured, measured.figures(core_count(), ram)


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
    check(load)
    with _folder(out) as folder:
        measured, figures = measure(load, folder.absolute())
        text = json.dumps(asdict(figures), indent=2)
        print(text) if as_json else show(figures, sys.stdout)
        if out is not None:
            (out / "loadtest.json").write_text(text + "\n", encoding="utf-8")
            print(draw(measured, out / "loadtest.png"), file=sys.stderr)


def rows(figures: Figures) -> list[tuple[str, str, str]]:
    """Return (quantity, value, remark) for each row of the table."""
    ballot = (figures.parameters + 7) // 8
    faults = ", ".join(f"{count} {kind}" for kind, count in figures.faults.items() if count)
    first, *others = figures.shares.items()
    return [
        ("all connected", timing(figures.there_s), "from the first connection attempt"),
        ("first base", timing(figures.first_base_s), "from then until all devices have it"),
        ("step, median", timing(figures.step_s), f"{figures.votes_per_s:,.0f} votes/s in total"),
        ("step, 95th percentile", timing(figures.step_p95_s), ""),
        ("processor at the edge", timing(figures.edge_cpu_s), "per device and step"),
        ("", timing(figures.edge_round_cpu_s), "per device and round, outside of steps"),
        ("processor at the cloud", timing(figures.cloud_cpu_s), "per edge and round"),
        ("processor at the device", timing(figures.child_cpu_s), "per step, without a gradient"),
        ("memory at the edge", size(figures.edge_memory), f"per device; ballot: {size(ballot)}"),
        ("", size(figures.edge_peak), "peak"),
        ("memory at the device", size(figures.child_memory), "per device of a process"),
        ("", size(figures.child_peak), "peak"),
        ("total memory", size(figures.memory), "peak of all processes"),
        ("votes lost", f"{figures.lost:,}", faults or "no faults"),
        ("saturates first", f"{first[1]:.0%}", first[0]),
        *(("", f"{share:.0%}", what) for what, share in others),
    ]


def show(figures: Figures, file: IO[str]) -> None:
    """Write the table."""
    console = Console(file=file, width=None if file.isatty() else WIDTH, highlight=False)
    console.print(
        f"{plural(figures.devices, 'device')} on {plural(figures.edges, 'edge')}, "
        f"{plural(figures.parameters, 'parameter')}: {plural(figures.steps, 'step')} "
        f"in {figures.run_s:.1f} s"
    )
    table = Table(box=None, pad_edge=False, show_header=False)
    table.add_column(no_wrap=True)
    table.add_column(justify="right", no_wrap=True)
    table.add_column()
    for row in rows(figures):
        table.add_row(*row)
    console.print(table)
    console.print(f"hash of the model: {figures.hash}")


def draw(measured: Measured, file: Path) -> str:
    """Plot step times, processor and memory over time; return a line that names the file."""
    start, times = measured.start, sorted(measured.step_times)
    steps = [Curve("", [at - start for at, _ in times], [1000 * s for _, s in times])]
    processor, memory = [], []
    for each in measured.everybody:
        at, busy, held = [], [], []
        for life in each.lives():
            for one, two in pairwise(life):
                at.append(two["at"] - start)
                busy.append((two["cpu"] - one["cpu"]) / max(two["at"] - one["at"], 1e-9))
                held.append(two["rss"] / 1e6)
        processor.append(Curve(each.name, at, busy))
        memory.append(Curve(each.name, at, held))
    panels = {"step (ms)": steps, "processor (cores)": processor, "memory (MB)": memory}
    x = "time from the first step (s)"
    rows = [[Panel(drawn, x, y, from_zero=True)] for y, drawn in panels.items()]
    return write(rows, file) or f"plot: {file}"
