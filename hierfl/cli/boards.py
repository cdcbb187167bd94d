"""The commands for boards: `hierfl micro`, and the gateway that `hierfl edge` starts."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import click
import typer

from hierfl.cli.options import OverridesOption, TopologyArgument
from hierfl.cli.run_context import PER_RUN_PROCESS_VARIABLE, load_resolved_config
from hierfl.errors import ConfigError, DataError
from hierfl.process.program import RUN_SECRET_VARIABLE
from hierfl.quoting import (
    escape_unprintable,
    format_path_argument,
    quote_shell_path,
)

if TYPE_CHECKING:
    from hierfl.config import Config

WIFI_PASSWORD_VARIABLE = "HIERFL_WIFI_PASSWORD"


def micro(
    topology: TopologyArgument,
    name: Annotated[str, typer.Option(help="The board's name in the topology.")],
    out: Annotated[Path, typer.Option("--out", "-o", help="The folder to write.")],
    sets: OverridesOption = [],  # noqa: B006
    wifi: Annotated[
        str | None,
        typer.Option(
            metavar="SSID",
            help=f"The Wi-Fi to join. The password is asked for, or is ${WIFI_PASSWORD_VARIABLE}.",
        ),
    ] = None,
    ntp: Annotated[
        str | None,
        typer.Option(
            metavar="HOST",
            help="The time server of a board without a clock. Default: it takes today's time.",
        ),
    ] = None,
    log_rows: Annotated[
        int, typer.Option(min=16, max=10**8, help="How many recorded rows the board keeps.")
    ] = 2000,
    language: Annotated[
        Literal["python", "c"],
        typer.Option(
            help="The language of the client; c is an Arduino sketch, and a library for CMake."
        ),
    ] = "python",
    period: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="The time between two sensor readings, such as 20ms. Default: as in the data.",
        ),
    ] = None,
) -> None:
    """Write the files of a microcontroller or a small Pi: client, settings, certificates, data.

    Example: hierfl micro topology.yaml --name pico-1 --out board --wifi garden
    """
    from hierfl.clients.micro import instructions
    from hierfl.clients.micro.board_folder import BoardOptions, write_board_folder

    if language == "c" and ntp is not None:
        raise ConfigError("--ntp", "the C library leaves the time to your program", "Leave it out.")
    config = load_resolved_config(topology, sets)
    credentials = None
    if wifi is not None:
        password = os.environ.get(WIFI_PASSWORD_VARIABLE)
        if password is None:
            password = typer.prompt(f"Password of {wifi}", "", hide_input=True, err=True)
        credentials = (wifi, password)
        _check_wifi(wifi, password)
    period_s = _choose_period_s(config, name, period)
    options = BoardOptions(
        credentials, ntp, log_rows=log_rows, language=language, period_s=period_s
    )
    sketch = write_board_folder(config, name, out, options)
    print(f"wrote the files of {name} to {quote_shell_path(out)}")
    try:
        check_data_files(config, [name])
    except DataError as error:  # the board may still collect rows, or read them with a function
        print(f"warning: {error.message}", file=sys.stderr)
    lines = [instructions.describe_period(config, period_s)]
    if sketch is None:
        lines += instructions.describe_python_folder(config, out)
    else:
        lines += instructions.describe_sketch(config, name, sketch)
    for line in map(escape_unprintable, lines):
        print(line, file=sys.stderr if line.startswith("warning: ") else sys.stdout)


def _choose_period_s(config: Config, name: str, period: str | None) -> float | None:
    """Return the seconds of `--period`, or else the data's period; None if that is unknown."""
    from hierfl.config.boards import list_boards
    from hierfl.config.quantities import parse_duration_s

    if period is not None:
        with suppress(ValueError):
            if 1e-6 <= (seconds := parse_duration_s(period)) <= 1000 * 3600:
                return seconds
        raise ConfigError("--period", "should be a time from 1us to 1000h, such as 20ms for 50 Hz")
    if name not in list_boards(config.tree):  # writing the folder reports it
        return None
    if find_spec("torch") is None:  # an edge's machine may lack it, and the reader needs it
        return None
    from hierfl.clients.micro.row_conversion import measure_period_s

    return measure_period_s(config, name)


def _check_wifi(name: str, password: str) -> None:
    try:
        (name + password).encode()
    except UnicodeError:
        hint = "A board needs both in UTF-8; check the terminal's encoding, or rename the Wi-Fi."
        raise ConfigError("--wifi", "the name or the password is not in UTF-8", hint) from None


def check_data_files(config: Config, boards: Sequence[str]) -> None:
    """Print the warnings about those boards' CSV files that are on this machine.

    Raises:
        DataError: if a board could not use its files.
    """
    from hierfl.clients.micro.file_check import check_board_files

    for name in boards:
        for line in check_board_files(config, name):
            print(f"warning: {line}", file=sys.stderr)


def run_gateway(config: Config, edge: str, state: Path) -> None:
    """Serve an edge's boards until this process is interrupted."""
    from hierfl.clients.micro.gateway import BoardGateway
    from hierfl.link.loop import LinkLoop
    from hierfl.tls.policy import wait_for_valid_certificate

    with suppress(KeyboardInterrupt):
        wait_for_valid_certificate(config, edge)
        gateway = BoardGateway(config, edge, state, os.environ.get(RUN_SECRET_VARIABLE, ""))
        gateway.start(LinkLoop())  # a board's thread may use the loop until the process ends
        with suppress(KeyboardInterrupt):
            while True:
                time.sleep(0.5)  # on Windows, Ctrl-C cannot interrupt a long wait
        gateway.stop()


def start_gateway(
    config: Config, edge: str, topology: Path, sets: Sequence[str], state: Path
) -> None:
    """Start the process of an edge's gateway, if it has one, until the present command ends."""
    from hierfl.config.boards import list_boards

    # With `repeat`, the process that starts one for each run has the gateway.
    if not list_boards(config.tree, edge) or PER_RUN_PROCESS_VARIABLE in os.environ:
        return
    from hierfl.clients.micro.process import supervise_gateway

    arguments = ["-m", "hierfl", "edge", format_path_argument(topology), "--name", edge]
    arguments += [f"--state={state}", *(f"--set={text}" for text in sets), "--gateway"]
    click.get_current_context().with_resource(supervise_gateway(arguments))


def run_board(config: Config, name: str, state: Path) -> None:
    """Run `hierfl device` for a board: its client is then a process on this machine."""
    from hierfl.clients.micro.board_folder import run_local_board
    from hierfl.runs.folder import lock_node_state

    state = state.absolute()
    with lock_node_state(state, name):
        run_local_board(config, name, state, os.environ.get(RUN_SECRET_VARIABLE, ""))
