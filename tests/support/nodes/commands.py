"""The commands of hierfl, as click has them and runs them in this process."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import click
from typer.testing import CliRunner

from hierfl.cli.main import app


def leaves(
    command: click.Command, path: tuple[str, ...]
) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    """Yield the path and the command of every command that is not a group and not hidden."""
    if not isinstance(command, click.Group):
        yield path, command
        return
    for name, child in command.commands.items():
        if not child.hidden:
            yield from leaves(child, (*path, name))


def call(*arguments: Any, **options: Any) -> str:
    result = CliRunner().invoke(app, [*map(str, arguments)], catch_exceptions=False, **options)
    assert result.exit_code == 0, result.output
    return result.output
