"""Arguments and options that several commands share."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import zip_longest
from pathlib import Path
from typing import Annotated, Any

import typer

from hierfl.deprecation import warn_of_former_name
from hierfl.errors import ConfigError


def validate_address(text: str) -> str:
    """Return a HOST:PORT text unchanged; a typer callback for options and arguments.

    Raises:
        typer.BadParameter: if the text is not host:port.
    """
    from hierfl.config.addresses import split_address

    try:
        split_address(text)
    except ValueError as error:
        raise typer.BadParameter(f"{text} {error}") from None
    return text


def _refuse_result_file(out: Path | None) -> Path | None:
    from hierfl.runs.earlier_results import is_result_file

    if out is not None and is_result_file(out):
        problem = f"{out} exists already, and belongs to a run or a model"
        raise ConfigError("--out", problem, "Give another name.")
    return out


def make_out_option(help_text: str, metavar: str | None = None) -> Any:
    """Return a typer option `--out` (`-o`), which refuses the files of runs and models."""
    return typer.Option(
        "--out", "-o", metavar=metavar, help=help_text, callback=_refuse_result_file
    )


def make_count_option(help_text: str, metavar: str = "N") -> Any:
    """Return a typer option for a positive integer, with the given help text."""
    return typer.Option(min=1, metavar=metavar, help=help_text)


OptionalTopologyArgument = Annotated[Path | None, typer.Argument(help="The topology file (YAML).")]
TopologyArgument = Annotated[Path, typer.Argument(help="The topology file (YAML).")]
OverridesOption = Annotated[
    list[str],
    typer.Option("--set", metavar="KEY=VALUE", help="Set a key of the topology. May be repeated."),
]
RunFolderOption = Annotated[
    Path | None, make_out_option("The run folder. Default: runs/NAME-TIME.")
]
AcceptLossOption = Annotated[
    bool,
    typer.Option("--accept-loss", help="Continue even if some of the run's state is lost."),
]
PageOption = Annotated[
    str | None,
    typer.Option(
        metavar="[HOST:PORT]",
        help="Serve a live web page of the run at this address. Default: a free port on localhost.",
    ),
]

DEFAULT_PAGE_ADDRESS = "127.0.0.1:0"
"""The default address of `--page`."""


def insert_default_page_address(arguments: Sequence[str]) -> list[str]:
    """Insert the default address after a `--page` without one, which typer does not support.

    >>> insert_default_page_address(["run", "--page", "tree.yaml"])
    ['run', '--page', '127.0.0.1:0', 'tree.yaml']
    """
    given: list[str] = []
    for word, following in zip_longest(arguments, arguments[1:], fillvalue=""):
        given.append(word)
        if word == "--page" and not re.search(r"(^|:)\d+$", following):
            given.append(DEFAULT_PAGE_ADDRESS)
    return given


LEGACY_COMMANDS = {
    "accelerate": ("flower", "run"),
    "up": ("flower", "up"),
    "down": ("flower", "down"),
    "link": ("testbed",),
}
"""The current words of each renamed command, by its former name."""

LEGACY_OPTIONS = {
    ("init", "--dataset"): "--data",
    ("data", "--data-root"): "--data",
    ("flower", "--data-root"): "--data",
}
"""The current name of each renamed option, by the command's first word and the former name."""


def upgrade_legacy_args(arguments: Sequence[str]) -> list[str]:
    """Replace former names of commands and options in a command line, with a warning.

    >>> upgrade_legacy_args(["validate", "tree.yaml"])
    ['validate', 'tree.yaml']
    """
    first, *rest = arguments or [""]
    if first in LEGACY_COMMANDS:
        warn_of_former_name(f"hierfl {first}", f"hierfl {' '.join(LEGACY_COMMANDS[first])}")
    words = [*LEGACY_COMMANDS.get(first, arguments[:1]), *rest]
    for i, word in enumerate(words):
        name, equals, value = word.partition("=")
        if new_name := LEGACY_OPTIONS.get((words[0], name)):
            warn_of_former_name(f"hierfl {words[0]} {name}", new_name)
            words[i] = f"{new_name}{equals}{value}"
    return words
