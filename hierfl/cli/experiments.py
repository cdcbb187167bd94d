"""The commands `hierfl compare`, `tune`, `sweep`, `assign`, `loadtest` and `plan`."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from hierfl.cli.options import Required, Sets, Topology, count_option, out_option
from hierfl.cli.parts import configuration
from hierfl.learning.torch_settings import configure_torch
from hierfl.process import slurm
from hierfl.process.processes import Processes

Folder = Annotated[
    Path | None, out_option("The folder of results and runs. Repeat the command to continue.")
]
Grid = Annotated[
    list[str],
    typer.Option(
        metavar="KEY=A,B,...", help="A key of the topology and its values. May be repeated."
    ),
]
Jobs = Annotated[
    int | None, count_option("The number of runs at a time. Default: 1, or a Slurm job's cores.")
]


def compare(
    algorithms: Annotated[
        str,
        typer.Option(
            metavar="A,B{KEY=VALUE,...},...",
            help="The algorithms, optionally with settings in braces.",
        ),
    ],
    topology: Topology = None,
    seeds: Annotated[str, typer.Option(metavar="1,2,...", help="The seeds.")] = "1,2,3",
    splits: Annotated[
        str,
        typer.Option(
            help="The partitions of the data: iid, dir, inter, or topology for the topology's own."
        ),
    ] = "iid,dir,inter",
    sets: Sets = [],  # noqa: B006
    out: Folder = None,
    jobs: Jobs = None,
) -> None:
    """Compare algorithms on several partitions of the data and seeds; write a table and a plot.

    Runs use runtime=memory. Finished runs in --out are not repeated.

    Example: hierfl compare --algorithms 'ef-lion,ef-fedavg{local_steps=30,edge_steps=1,rounds=20}'
    """
    with Processes() as processes:  # they import torch in the meantime
        from hierfl.experiments.settings import split_list

        named = split_list(algorithms, f"--algorithms {algorithms}")
        shared = split_list(splits, f"--splits {splits}")
        each = split_list(seeds, f"--seeds {seeds}")
        from hierfl.experiments.comparison import print_comparison

        configure_torch()
        folder = out or _folder("compare", topology)
        print_comparison(topology, sets, named, shared, each, folder, _jobs(jobs), processes)


def tune(
    algorithm: Annotated[str, typer.Option(metavar="NAME", help="The algorithm.")],
    grid: Grid,
    topology: Topology = None,
    sets: Sets = [],  # noqa: B006
    out: Folder = None,
    jobs: Jobs = None,
) -> None:
    """Find an algorithm's best settings in a grid by successive halving.

    All points get short runs, the better half longer ones, and so on.

    Runs are evaluated on a part of the training set (data.validation, by
    default a tenth), not on the test set.

    Example: hierfl tune topology.yaml --algorithm ef-lion --grid algorithm.lr=0.001,0.002
    """
    with Processes() as processes:  # they import torch in the meantime
        from hierfl.experiments import search

        folder = out or _folder("tune", topology)
        search.tune(topology, sets, algorithm, grid, folder, _jobs(jobs), processes)


def sweep(
    topology: Required,
    grid: Grid = [],  # noqa: B006
    sets: Sets = [],  # noqa: B006
    out: Folder = None,
    jobs: Jobs = None,
) -> None:
    """Run a topology with all combinations of some values; write one table.

    Runs use runtime=memory. Finished runs in --out are not repeated. For several seeds, the table
    has the mean and the standard deviation.

    Example: hierfl sweep tree.yaml --grid algorithm.lr=0.1,0.2 --grid seed=1,2,3 --jobs 2
    """
    with Processes() as processes:
        from hierfl.experiments import search

        folder = out or _folder("sweep", topology)
        search.sweep(topology, grid, sets, folder, _jobs(jobs), processes)


def assign(
    topology: Required,
    sets: Sets = [],  # noqa: B006
    out: Annotated[
        Path | None, out_option("The file of the new topology. Default: print it.")
    ] = None,
) -> None:
    """Move devices between edges to make the class distributions of the edges similar.

    The topology's keys `reach` and `edges.N.capacity` limit the moves.
    Devices keep their data.

    Example: hierfl assign topology.yaml --out better.yaml
    """
    from hierfl.experiments import assign

    configure_torch()
    assign.assign(topology, sets, out)


def loadtest(
    devices: Annotated[int, count_option("The number of devices.")],
    edges: Annotated[int, count_option("The number of edges.", "Q")] = 1,
    parameters: Annotated[
        int, count_option("The number of the model's parameters.", "D")
    ] = 100_000,
    steps: Annotated[int, count_option("Votes of each device, in rounds of 10.", "S")] = 100,
    kill: Annotated[
        str | None,
        typer.Option(
            metavar="EDGE@STEP", help="Kill an edge at the end of a step, for example edge-0@25."
        ),
    ] = None,
    processes: Annotated[
        int | None, count_option("Run the devices in N processes, which share connections.")
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON instead of a table.")] = False,
    out: Annotated[Path | None, out_option("An empty folder for figures, a plot and logs.")] = None,
) -> None:
    """Measure how many devices this machine can serve.

    The links, votes, codecs and checkpoints are those of a real
    federation. Each device has its own connection, without --processes,
    and sends prepared votes, without training.

    Example: hierfl loadtest --devices 1000 --steps 50

    Example: hierfl loadtest --devices 200 --edges 4 --kill edge-1@25 --out load
    """
    from hierfl.deploy.loadtest.load import Kill, Load
    from hierfl.deploy.loadtest.main import loadtest

    killed = None if kill is None else Kill.read(kill)
    loadtest(Load(devices, edges, parameters, steps, killed, processes), out, as_json)


def plan(
    topology: Required,
    devices: Annotated[
        int | None, count_option("The number of devices. Default: the topology's.")
    ] = None,
    edges: Annotated[
        int | None,
        count_option("The number of edges. Default: the number with the shortest rounds.", "Q"),
    ] = None,
    link: Annotated[
        str | None,
        typer.Option(metavar="up=RATE,down=RATE,rtt=DELAY", help="A device's link to its edge."),
    ] = None,
    edge_link: Annotated[
        str | None,
        typer.Option(metavar="up=RATE,down=RATE,rtt=DELAY", help="An edge's link to the cloud."),
    ] = None,
    gradient: Annotated[
        str,
        typer.Option(metavar="TIME", help="The time of a gradient, from `hierfl device --bench`."),
    ] = "0ms",
    price: Annotated[
        str | None,
        typer.Option(
            metavar="core=PRICE,gb=PRICE",
            help="The prices of a core hour and of a gigabyte sent, at edges and the cloud.",
        ),
    ] = None,
    sets: Sets = [],  # noqa: B006
) -> None:
    """Estimate traffic, time, processor time, memory and cost of a federation of any size.

    Of the topology, only the model and the algorithm are used.

    Example: hierfl plan topology.yaml --devices 1000000 --link up=1mbit,down=10mbit,rtt=40ms
    """
    from hierfl.planning.cost_command import read_scenario, show

    config = configuration(topology, sets)
    configure_torch()
    scenario = read_scenario(config, devices, edges, link, edge_link, gradient, price)
    show(config, scenario, sys.stdout)


def _jobs(given: int | None) -> int:
    return given or sum(slurm.cores()) or 1


def _folder(what: str, topology: Path | None) -> Path:
    return Path("runs") / f"{what}-{topology.stem if topology else 'demo'}"
