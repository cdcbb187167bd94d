"""The commands `hierfl container ...`, which run inside the containers of `hierfl compose`."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hierfl.cli.options import OverridesOption
from hierfl.errors import ConfigError
from hierfl.process.container_advice import is_in_container

if TYPE_CHECKING:
    from hierfl.config import Link

container = typer.Typer(
    help="Commands for use inside the containers of `hierfl compose`.", no_args_is_help=True
)

UpOption = Annotated[
    str | None, typer.Option(metavar="RATE", help="The rate at which the node sends: 250kbit.")
]
DownOption = Annotated[
    str | None, typer.Option(metavar="RATE", help="The rate at which the node receives.")
]
DelayOption = Annotated[
    str | None, typer.Option(metavar="TIME", help="The delay in each direction: 20ms.")
]
LossOption = Annotated[
    float | None, typer.Option(help="The share of the packets that is lost in each direction.")
]


@container.command()
def link(
    up: UpOption = None, down: DownOption = None, delay: DelayOption = None, loss: LossOption = None
) -> None:
    """Replace the limits of this node's link to its parent; without options, remove them.

    Run it with `docker compose exec NODE`. The node needs an entry in the topology's `links`,
    which applies again when it restarts.

    Example: hierfl container link --up 200kbit
    """
    _apply_link(_make_link(up, down, delay, loss))


@container.command(hidden=True)
def start(
    arguments: Annotated[list[str], typer.Argument(help="The node's command, after --.")],
    certs: Annotated[
        Path | None, typer.Option(help="The folder of keys that only root may read.")
    ] = None,
    up: UpOption = None,
    down: DownOption = None,
    delay: DelayOption = None,
    loss: LossOption = None,
) -> None:
    """Limit the node's link and read its keys as root, then run the node as user 1000.

    Example: hierfl container start --up 1mbit device /topology.yaml
    """
    from hierfl.deploy.containers.start import start_node

    _require_container()
    if any(limit is not None for limit in (up, down, delay, loss)):
        _apply_link(_make_link(up, down, delay, loss))
    start_node(arguments, certs)


@container.command(hidden=True)
def setup(
    certs_for: Annotated[
        Path | None, typer.Option(help="The topology whose nodes get certificates.")
    ] = None,
    settings_for: Annotated[
        Path | None, typer.Option(help="The topology of which containers get their own parts.")
    ] = None,
    sets: OverridesOption = [],  # noqa: B006
    install: Annotated[
        list[str], typer.Option(help="A requirement for pip. May be repeated.")
    ] = [],  # noqa: B006
    try_to_install: Annotated[
        list[str], typer.Option(help="A requirement that the nodes may do without.")
    ] = [],  # noqa: B006
    dataset: Annotated[str | None, typer.Option(help="A data set to download.")] = None,
    encoder: Annotated[str | None, typer.Option(help="A network to download from the hub.")] = None,
) -> None:
    """Check a compose file and fill its volumes, before its nodes start. What is there is kept.

    Example: hierfl container setup --certs-for /topology.yaml --dataset mnist
    """
    from hierfl.config import load_config
    from hierfl.deploy.containers import changes, layout, packages

    _require_container()
    if topology := certs_for or settings_for:
        changes.check_project_unchanged(topology, sets)
    if certs_for is not None:
        from hierfl.deploy.containers.certificates import distribute_certificates
        from hierfl.units import join_names

        config = load_config(certs_for, sets)
        authority = Path(layout.AUTHORITY_PATH)
        names = distribute_certificates(config, authority, Path(layout.CERTS_PATH))
        print(f"certificates for {join_names(names)} are in their volumes", flush=True)
    if settings_for is not None:
        from hierfl.deploy.containers.own_settings import distribute_settings

        distribute_settings(load_config(settings_for, sets), Path(layout.SETTINGS_PATH))
    if install or try_to_install:
        packages.install_packages(Path(layout.PACKAGES_PATH), install, try_to_install)
    if dataset is not None:
        from hierfl.learning.data.download import download_dataset

        download_dataset(dataset, Path(layout.DATA_PATH), print)
    if encoder is not None:
        from hierfl.learning.models.network_files import fetch_network_folder

        sys.path.insert(0, f"{layout.PACKAGES_PATH}/{packages.IMPORT_FOLDER_NAME}")
        os.environ["HF_HUB_CACHE"] = layout.ENCODER_PATH
        print(f"{encoder} is in {fetch_network_folder(encoder)}")


def _require_container() -> None:
    """Refuse to run on a real machine, whose folders and interfaces the commands would change."""
    if not is_in_container():
        raise ConfigError("", "this command runs only inside the containers of `hierfl compose`")


def _make_link(up: str | None, down: str | None, delay: str | None, loss: float | None) -> Link:
    from pydantic import ValidationError

    from hierfl.config import Link

    try:
        return Link(up=up, down=down, delay=delay, loss=loss)
    except ValidationError as error:
        first = error.errors()[0]
        reason = first["msg"].removeprefix("Value error, ").removeprefix("Input ")
        raise ConfigError(f"--{first['loc'][0]}", reason) from None


def _apply_link(limits: Link) -> None:
    from hierfl.deploy.containers.uplink import describe_link, shape_uplink

    shape_uplink(limits)
    print(f"link: {describe_link(limits)}", flush=True)
