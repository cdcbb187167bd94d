"""The commands `hierfl init` and `hierfl data`, with which a project begins."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated, Any

import click
import typer

data_sets = typer.Typer(help="Download data sets.", no_args_is_help=True)

DATA = ("own", "digits", "fashion-mnist", "mnist", "cifar10")
TASKS = ("classification", "regression", "reconstruction", "segmentation", "next-token")
MACHINES = ("one", "hosts")


def init(
    folder: Annotated[
        Path,
        typer.Argument(metavar="NAME", help="The name of the federation and of its new folder."),
    ],
    data: Annotated[
        Path | None,
        typer.Option(metavar=f"[{'|'.join(DATA)}]", help="Your own data, or a built-in data set."),
    ] = None,
    task: Annotated[
        str | None, typer.Option(click_type=click.Choice(TASKS), help="The task.")
    ] = None,
    edges: Annotated[int | None, typer.Option(min=1, max=200, help="The number of edges.")] = None,
    devices: Annotated[
        int | None, typer.Option(min=1, max=999, help="The number of devices of each edge.")
    ] = None,
    machines: Annotated[
        str | None,
        typer.Option(
            click_type=click.Choice(MACHINES),
            help="One machine for all nodes, or several hosts.",
        ),
    ] = None,
) -> None:
    """Write the files of a new federation: a topology and a README, for the data that are there.

    Data are looked for in the new folder and in `data` in it. Devices, label and columns are taken
    from the files, and comments in the topology say what was decided. If there are no data yet,
    synthetic ones are written. On a terminal it asks for missing options. It does not overwrite
    files.

    Example: hierfl init garden

    Example: hierfl init garden --data /data/sensors --task reconstruction

    Example: hierfl init garden --data digits --edges 2 --devices 3
    """
    from hierfl.deploy.project.write import Project, init, look

    name, found = str(data), None
    if data is None or name == DATA[0]:
        found = look(folder, None)
    elif name not in DATA:
        found = look(folder, data)
    if found is not None:
        print(f"found: {found}")
    elif data is None:
        name = _ask("Your own data, or a built-in data set?", None, "own", click.Choice(DATA))
    chosen = found or (None if name == DATA[0] else name)
    usual = found.task if found else "classification"
    many = len(found.devices) if found else 0
    project = Project(
        folder,
        chosen,
        _ask("Which task?", task, usual, click.Choice(TASKS)),
        _ask("How many edges?", edges, 1 if 0 < many < 4 else 2, click.IntRange(1, 200)),
        1 if many else _ask("How many devices per edge?", devices, 3, click.IntRange(1, 999)),
        _ask("On one machine, or on several hosts?", machines, "one", click.Choice(MACHINES))
        == "hosts",
    )
    init(project)


def _ask(question: str, given: Any, default: Any, kind: click.ParamType[Any]) -> Any:
    """Return the given value, the user's answer on a terminal, or the default."""
    if given is not None:
        return given
    return typer.prompt(question, default, type=kind) if sys.stdin.isatty() else default


@data_sets.command("get")
def data_get(
    name: Annotated[str, typer.Argument(help="fashion-mnist, mnist, cifar10 or digits.")],
    folder: Annotated[
        Path | None,
        typer.Option("--data", help="The folder of the data sets. Default: ~/.cache/hierfl/data."),
    ] = None,
) -> None:
    """Download a data set, unless it is on this machine already.

    Example: hierfl data get fashion-mnist
    """
    from hierfl.learning.download import obtain
    from hierfl.learning.sources import SOURCES, bytes_of
    from hierfl.units import size

    found = obtain(name, folder, lambda line: print(line, file=sys.stderr))
    held = f"  {size(bytes_of(SOURCES[name], found))}" if name in SOURCES else ""
    print(f"{found}{held}")
