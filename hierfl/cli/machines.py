"""The commands `hierfl deploy`, for machines over ssh, and `hierfl testbed`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from hierfl.cli.options import Sets
from hierfl.cli.parts import configuration
from hierfl.errors import ConfigError
from hierfl.former_names import warn

testbed = typer.Typer(
    help="Cut or restore a link of a running testbed (`hierfl run --testbed`).",
    no_args_is_help=True,
)

VERBS = ("start", "stop", "status", "logs")

Node = Annotated[
    str,
    typer.Argument(
        metavar="NAME", help="A node. The link to its parent; for cloud, the links to all edges."
    ),
]
Run = Annotated[Path | None, typer.Option(help="The run folder, if several testbeds are running.")]


def deploy(
    words: Annotated[
        list[str],
        typer.Argument(
            metavar="[start|stop|status|logs] TOPOLOGY",
            help="What to do with the nodes that are installed; then the topology file (YAML).",
        ),
    ],
    hosts: Annotated[
        Path, typer.Option(help="The file that lists the machines and the nodes of each (YAML).")
    ],
    sets: Sets = [],  # noqa: B006
    apply: Annotated[
        bool,
        typer.Option("--apply", help="Apply the changes over ssh. Without this, only show them."),
    ] = False,
    units: Annotated[
        bool, typer.Option("--units", help="Show all files, and the text of the units.")
    ] = False,
    do: Annotated[str | None, typer.Option(hidden=True, help="Former form of a verb.")] = None,
    wheel: Annotated[
        Path | None,
        typer.Option(help="A wheel of hierfl. Default: one of the running version."),
    ] = None,
    constraints: Annotated[
        Path | None,
        typer.Option(help="The constraints file for pip. Default: the running version's."),
    ] = None,
    ask_sudo: Annotated[
        bool, typer.Option("--ask-sudo", help="Ask for the password that sudo wants there.")
    ] = False,
) -> None:
    """Install a federation on machines over ssh, as systemd services.

    Each machine gets the package, the configuration, and the certificates
    and units of its own nodes. Only what differs is changed.

    Example: hierfl deploy topology.yaml --hosts hosts.yaml --units

    Example: hierfl deploy topology.yaml --hosts hosts.yaml --apply

    Example: hierfl deploy status topology.yaml --hosts hosts.yaml
    """
    topology, *verb = sorted(words, key=VERBS.__contains__)
    if len(verb) + (do is not None) > 1 or not {*verb} <= {*VERBS}:
        raise ConfigError(
            "", f"expected a topology file, got {' '.join(words)}",
            f"What can be done with its nodes is {', '.join(VERBS)}.",
        )  # fmt: skip
    if do is not None:
        warn(f"hierfl deploy --do {do}", f"hierfl deploy {do}")
        verb.append(do)
    from hierfl.deploy.ssh.fleet import Fleet

    config, contacts = configuration(Path(topology), sets), apply or verb
    if units and contacts:
        raise ConfigError("--units", "belongs to what is shown without --apply")
    if apply and verb:
        raise ConfigError("--apply", f"cannot be combined with {verb[0]}", "Run two commands.")
    question = "Password for sudo on the machines"
    password = typer.prompt(question, hide_input=True, err=True) if ask_sudo and contacts else ""
    fleet = Fleet(config, hosts, password)
    if verb:
        fleet.do(verb[0])
    elif apply:
        fleet.apply(wheel, constraints)
    else:
        fleet.show(wheel, constraints, units)


@testbed.command()
def cut(name: Node, run: Run = None) -> None:
    """Cut the link between a node and its parent, as if a cable were unplugged.

    Example: sudo hierfl testbed cut east-0
    """
    from hierfl.deploy.testbed.link_control import turn

    turn("down", name, run)


@testbed.command()
def restore(name: Node, run: Run = None) -> None:
    """Restore a link that was cut.

    Example: sudo hierfl testbed restore east-0
    """
    from hierfl.deploy.testbed.link_control import turn

    turn("up", name, run)
