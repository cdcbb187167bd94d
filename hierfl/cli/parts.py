"""Functions that several commands share."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

from hierfl.cli.repeating import PAGE
from hierfl.encoding import shell_path
from hierfl.learning.torch_settings import configure_torch
from hierfl.process.log_throttle import quiet_flower

if TYPE_CHECKING:
    from hierfl.cloud.views.page.endpoint import Endpoint
    from hierfl.cloud.views.page.server import Controls
    from hierfl.cloud.views.state import RunState
    from hierfl.config import Config
    from hierfl.runs.repeated import NextRun


def configuration(topology: Path | None, sets: list[str]) -> Config:
    """Return the checked configuration with all defaults."""
    from hierfl.config import load_config
    from hierfl.planning.plan import resolve

    return resolve(load_config(topology, sets))


def be_node() -> None:
    """Set up logging in the process of a node.

    The root logger gets no handler, so that `logging.basicConfig` works in the user's code.
    """
    quiet_flower()
    root, own = logging.getLogger(), logging.getLogger("hierfl")
    if root.handlers:
        return
    handler = Stderr()
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(name)s: %(message)s"))
    own.handlers, own.propagate = [handler], False
    logging.lastResort = handler  # for all that the user's code does not configure
    root.setLevel(logging.INFO)


class Stderr(logging.StreamHandler[TextIO]):
    """Logs to the current `sys.stderr`, which a live view can replace."""

    @property
    def stream(self) -> TextIO:
        """The current `sys.stderr`."""
        return sys.stderr

    @stream.setter
    def stream(self, stream: TextIO) -> None:
        """Ignore the stream that the constructor sets."""


@contextmanager
def claimed(
    config: Config, out: Path | None, *, on_interrupt: str = "", **how: Any
) -> Iterator[Path]:
    """Claim a run folder (see `hierfl.runs.folder.claimed`), and print warnings about it.

    Args:
        config: the configuration.
        out: the folder from the command line.
        on_interrupt: a message for an interrupted run; {out} is replaced by the folder.
        how: further arguments of `hierfl.runs.folder.claimed`.
    """
    from hierfl.runs.folder import claimed

    with claimed(config, out, **how) as (folder, warnings):
        for line in warnings:
            print(f"warning: {line}", file=sys.stderr, flush=True)
        try:
            yield folder
        except KeyboardInterrupt:
            has_begun = (folder / "checkpoints").exists()
            if on_interrupt and has_begun and not (folder / "summary.json").exists():
                print(on_interrupt.format(out=shell_path(folder)), file=sys.stderr, flush=True)
            raise


@contextmanager
def watched(
    config: Config, folder: Path, endpoint: Endpoint | None, events: str = ""
) -> Iterator[RunState]:
    """Yield the state of a run whose cloud is in this process, with all its views.

    Args:
        config: the configuration.
        folder: the run folder.
        endpoint: see `shown`.
        events: the address at which `hierfl run` takes events; "": there is none.
    """
    from hierfl.cloud.exporters.factory import export
    from hierfl.cloud.views.background import sender

    with shown(config, folder, endpoint) as state:
        if events:
            state.add(sender(events))
        export(state, folder)
        if config.app is None:  # Flower apps have their own output and threads
            from hierfl.cloud.views.live import open_view

            state.add(open_view(state, folder))
            configure_torch()
        yield state
    try:
        sys.stdout.flush()
    except OSError:  # a view has said so, and the run is finished all the same
        discard_output()


def discard_output() -> None:
    """Redirect standard output to /dev/null, so that Python's flush at the exit does not fail."""
    with suppress(OSError, ValueError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def listening(page: str | None) -> Endpoint | None:
    """Open the socket of `--page` before the run starts; return None without the option."""
    if page is None:
        return None
    from hierfl.cloud.views.page.endpoint import listen

    return listen(os.environ.pop(PAGE, page))


@contextmanager
def shown(
    config: Config, folder: Path, endpoint: Endpoint | None, controls: Controls | None = None
) -> Iterator[RunState]:
    """Yield the state of a run, and close its views at the end.

    Args:
        config: the configuration.
        folder: the run folder.
        endpoint: the socket of the web page, whose address is printed; None: there is no page.
        controls: the actions on nodes that the page offers.
    """
    from hierfl.cloud.views.state import RunState

    if config.app is not None:
        from hierfl.deploy.stock_app import app

        config = app.shown(config)
    with closing(RunState(config)) as state:
        if endpoint is not None:
            from hierfl.cloud.views.page.server import serve_page

            serve_page(state, folder, endpoint, controls)
        yield state


def shown_pause(following: NextRun, endpoint: Endpoint | None) -> AbstractContextManager[None]:
    """Return a context in which the web page shows the last run, and when the next one begins."""
    if endpoint is None or following.last is None:
        return nullcontext()
    from hierfl.cloud.views.page.server import between_runs

    return between_runs(following.config, endpoint, following.last, following.text)
