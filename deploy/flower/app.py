"""The Flower app: `server` and `client` of this module in a pyproject.toml.

Packages that may be missing on a node, or have another version there, are imported where they are
used, so that the node can report it.
"""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from flwr.app import Context, Error, Message
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp

from hierfl.errors import ConfigError, HierflError, render

server = ServerApp()
client = ClientApp()

FAILED = 3
"""Flower's error code for an error that a ClientApp reports."""


@server.main()
def main(grid: Grid, context: Context) -> None:
    """Run the cloud or, if an edge has submitted the app to its own SuperLink, the edge."""
    with errors_printed():
        from hierfl.deploy.flower.settings import gathering

        own = gathering(context.run_config)
        match own.link, own.tier:
            case "stream", "cloud":
                from hierfl.deploy.flower.cloud import cloud

                cloud(grid, own, context.run_config)
            case "stream", _:
                from hierfl.deploy.flower.edge import edge

                edge(grid, own)
            case _, "cloud":
                from hierfl.deploy.flower.polling import run

                run.cloud(grid, own, context.run_config)
            case _:
                from hierfl.deploy.flower.polling import run

                run.edge(grid, own)


def _replying(handle: Callable[[Message, Context], bytes]) -> Callable[[Message, Context], Message]:
    """Make a reply of a function's result; an expected error is logged and sent to the parent."""

    def reply(message: Message, context: Context) -> Message:
        try:
            with errors_printed():
                from hierfl.deploy.flower.polling.grid import to_content

                return Message(to_content(handle(message, context)), reply_to=message)
        except HierflError as error:
            return Message(Error(FAILED, str(error)), reply_to=message)

    return reply


@client.query("join")
@_replying
def join(message: Message, context: Context) -> bytes:
    """Run the edge or device of the SuperNode's node config until the run is over."""
    from hierfl.deploy.flower.invitation import Invitation, Node

    invitation = Invitation.from_message(message)
    node = Node.of(context, invitation.registered)
    if "superlink" in node.config:
        from hierfl.deploy.flower.submission import submit

        submit(node, invitation, "stream")
    else:
        from hierfl.deploy.flower.device import device

        device(node, invitation)
    return node.name.encode()


@client.query("who")
@_replying
def who(message: Message, context: Context) -> bytes:
    """Reply with this node's name and children; the first message with `link = "flower"`."""
    from hierfl.deploy.flower.polling import run

    return json.dumps(run.who(message, context)).encode()


@client.query("frame")
@_replying
def frame(message: Message, context: Context) -> bytes:
    """Answer one request of a run with `link = "flower"`."""
    from hierfl.deploy.flower.polling import run

    return run.frame(message, context)


@contextmanager
def errors_printed() -> Iterator[None]:
    """Print expected errors and missing packages without a traceback, and raise them again."""
    _log()
    try:
        yield
    except (HierflError, ImportError) as error:
        missing = f"a package is missing on this node: {error}", "Install hierfl's dependencies."
        expected = error if isinstance(error, HierflError) else ConfigError("", *missing)
        print(render(expected), file=sys.stderr, flush=True)
        raise expected from None


def _log() -> None:
    """Log to standard error; Flower sets up its own logs."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(logging.Formatter("%(levelname)s %(name)s: %(message)s"))
    logger = logging.getLogger("hierfl")
    if not logger.handlers:
        logger.addHandler(handler)
        logger.setLevel(logging.INFO)
        logger.propagate = False
