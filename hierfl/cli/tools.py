"""The commands for certificates, checks, containers and data sets."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Annotated

import typer

from hierfl.cli.options import Required, Sets, out_option
from hierfl.cli.parts import configuration
from hierfl.process.flower_log import quiet_flower

data = typer.Typer(help="Download data sets.", no_args_is_help=True)


def certs(
    topology: Required,
    out: Annotated[Path, out_option("The folder of the certificates.")],
    sets: Sets = [],  # noqa: B006
    days: Annotated[
        int, typer.Option(min=1, max=3650, help="Days for which the nodes' certificates are valid.")
    ] = 365,
    renew: Annotated[
        bool, typer.Option("--renew", help="Replace the nodes' certificates. Keys and CA are kept.")
    ] = False,
    rekey: Annotated[
        list[str],
        typer.Option(
            metavar="NAME",
            help="A node that gets a new key; its old certificate is revoked. May be repeated.",
        ),
    ] = [],  # noqa: B006
    add: Annotated[
        list[str],
        typer.Option(
            metavar="EDGE/NAME",
            help="A device that is not in the topology, for `hierfl join`. May be repeated.",
        ),
    ] = [],  # noqa: B006
) -> None:
    """Create a CA and a certificate for each node, for `security.certs`.

    Existing files are kept.

    Example: hierfl certs topology.yaml --out certs

    Example: hierfl certs topology.yaml --out certs --rekey pi-3

    Example: hierfl certs topology.yaml --out certs --add garden/kitchen
    """
    from hierfl.config import load_config
    from hierfl.tls.authority import make_certificates, report
    from hierfl.tls.policy import revocation_file_of

    config = load_config(topology, sets)
    made = make_certificates(config, out, days=days, renew=renew, rekey=rekey, add=add)
    print("\n".join(report(made, out, revocation_file_of(config, out))))


def doctor(
    topology: Required,
    name: Annotated[
        str | None,
        typer.Option(help="The node, or the entry of `hosts`, that will run here. Default: all."),
    ] = None,
    certs: Annotated[
        Path | None, typer.Option(help="The folder of the certificates, instead of security.certs.")
    ] = None,
    sets: Sets = [],  # noqa: B006
) -> None:
    """Check whether nodes can run on this machine, and say what to change if not.

    It prints one line for each check: versions, data, disk, memory, host
    names, ports, certificates, the parent and the clock. It asks the parent
    but does not attach a node. The exit code is 1 if a check fails.

    Example: hierfl doctor topology.yaml --name east-0
    """
    given = [] if certs is None else [f"security.certs={json.dumps(str(certs))}"]
    quiet_flower()
    from hierfl.deploy.doctor.main import doctor

    raise typer.Exit(doctor(configuration(topology, sets + given), name))


def compose(
    topology: Required,
    sets: Sets = [],  # noqa: B006
    page: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help="Publish the run's live page at this address of the containers' host.",
        ),
    ] = None,
) -> None:
    """Print the compose file that runs a topology in containers, one per node.

    Its paths are relative to the current folder, so write it there.

    Example: hierfl compose topology.yaml > compose.yaml

    Example: hierfl compose topology.yaml --page 127.0.0.1:8080 > compose.yaml
    """
    from hierfl.deploy.containers.compose import compose

    print(compose(topology, sets, page), end="")


@data.command("get")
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
