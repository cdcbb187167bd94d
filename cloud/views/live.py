"""The views that are drawn again and again: on a terminal, and in a notebook."""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from html import escape
from pathlib import Path

import rich.live
from rich.console import Console, Group, RenderableType
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from hierfl.cloud.views.base import Event, Problem, RoundEvaluated, RunFinished, View, Waiting
from hierfl.cloud.views.lines import Plain, closing_lines, in_words, title
from hierfl.cloud.views.state import Node, RunState
from hierfl.units import duration, size

log = logging.getLogger(__name__)


REFRESHES = 5
"""Updates of a terminal per second."""

REFRESH_S = 0.25
"""Seconds between two updates of a notebook."""


def open_progress(state: RunState, folder: Path) -> View:
    """Return the view for `hierfl.run`: in a notebook a progress bar, else that of `open_view`."""
    if "ipykernel" in sys.modules:
        return Notebook(state)
    return open_view(state, folder)


def open_view(state: RunState, folder: Path, console: Console | None = None) -> View:
    """Return a view that shows a run: live on a terminal, plain lines anywhere else.

    Args:
        state: the state of the run.
        folder: the run folder.
        console: the console; None: standard output.
    """
    # With FORCE_COLOR, rich would treat a log file as a terminal.
    console = console or Console(force_terminal=None if sys.stdout.isatty() else False)
    if console.is_terminal and console.is_interactive:
        return Live(state, folder, console)
    return Plain(state, folder, console.file)


class Live(View):
    """Shows the tree, the round and the speed of each edge on a terminal, from a thread of its own.

    Args:
        state: the state of the run.
        folder: the run folder.
        console: the terminal.
    """

    def __init__(self, state: RunState, folder: Path, console: Console) -> None:
        self._state = state
        self._folder = folder
        self._console = console
        self._display = _Display(
            console=console,
            get_renderable=self._draw,
            refresh_per_second=REFRESHES,
            redirect_stdout=False,
            # Log lines go above the display, unless they go to a file anyway.
            redirect_stderr=sys.stderr.isatty(),
        )
        self._display.start(refresh=True)

    def handle(self, event: Event) -> None:
        """Handle an event; at the end of the run, print the summary."""
        match event:
            case Waiting(line) | Problem(line):
                self._console.print(Text(line), soft_wrap=True)  # above the display
            case RunFinished(summary):
                self.close()
                for line in closing_lines(summary, self._folder):
                    self._console.print(Text(line), soft_wrap=True)

    def close(self) -> None:
        """Update the display for the last time, and restore the cursor."""
        self._display.stop()

    def _draw(self) -> RenderableType:
        state = self._state
        head = Text(title(state.config, state.forecast), style="bold", overflow="ellipsis")
        place = Text(str(self._folder), style="dim", overflow="ellipsis", no_wrap=True)
        if state.forecast is None:
            return Group(head, place, Text(_waiting(state)), _presence(state.edges))
        algorithm = state.config.algorithm
        steps = None if algorithm.round_time else algorithm.edge_steps
        return Group(head, place, _training(state), _paces(state.edges, steps))


class _Display(rich.live.Live):
    """rich's display, which ignores errors after the terminal was closed."""

    def start(self, refresh: bool = False) -> None:
        with self._undisturbed():
            super().start(refresh)

    def refresh(self) -> None:
        with self._undisturbed():
            super().refresh()

    @contextmanager
    def _undisturbed(self) -> Iterator[None]:
        try:
            yield
        except (Exception, SystemExit) as error:
            log.debug("could not draw: %s: %s", type(error).__name__, error)
            if isinstance(error, OSError):  # else rich would try again, with ever more to write
                self.console.quiet = True


def _waiting(state: RunState) -> str:
    if state.awaited:
        return "\n".join(f"waiting for {line}" for line in state.awaited)
    if not state.address:
        return "starting"
    missing = [edge.name for edge in state.edges if not edge.reachable]
    if missing:
        return f"listening at {state.address}, waiting for {', '.join(missing)}"
    return "all edges are here"


def _presence(edges: Sequence[Node]) -> Table:
    table = _table("edge", "", "devices")
    for edge in edges:
        there = Text("here", "green") if edge.reachable else Text("missing", "yellow")
        table.add_row(_name(edge), there, f"{edge.here or 0}/{len(edge.children)}")
    return table


def _training(state: RunState) -> RenderableType:
    share, left = state.share, state.left
    row = Table.grid(padding=(0, 2, 0, 0))
    row.add_row(
        Text(f"round {state.round}/{state.config.algorithm.rounds}"),
        ProgressBar(
            total=1.0,
            completed=share,
            width=30,
            complete_style="cyan",
            finished_style="green",
        ),
        Text(f"{share:.0%}"),
        Text(duration(state.run_seconds) + " simulated" * state.config.is_simulated),
        Text("" if left is None else f"{duration(left)} left", "cyan"),
    )
    last = state.last_evaluated or state.metrics
    if last is None:
        return row
    figures = in_words(last.figures, last.worst)
    so_far = f"{figures} after round {last.round}" if figures else f"round {last.round} is done"
    return Group(row, Text(so_far, "green"))


def _paces(edges: Sequence[Node], steps: int | None) -> Table:
    table = _table("edge", "round", "step", "steps/s", "voters", "payload", "")
    for edge in edges:
        last = edge.last
        if last is None:
            table.add_row(_name(edge), *5 * "-", _missing(edge))
            continue
        table.add_row(
            _name(edge),
            str(last.round),
            f"{last.step}/{steps}" if steps else str(last.step),
            f"{last.steps_per_s:.1f}",
            Text(f"{last.voters}/{edge.awake}", "yellow" if last.voters < edge.awake else ""),
            size(last.payload),
            _missing(edge),
        )
    return table


def _name(edge: Node) -> Text:
    """Return what is cut first if the terminal is narrow: columns of figures are not."""
    return Text(edge.name, no_wrap=True, overflow="ellipsis")


def _missing(edge: Node) -> Text:
    if edge.reachable is False:
        return Text("missing", "red")
    missing = 0 if edge.here is None else len(edge.children) - edge.here
    return Text(f"{missing} missing" if missing else "", "yellow")


def _table(first: str, *columns: str) -> Table:
    table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0), header_style="dim")
    table.add_column(first)
    for column in columns:
        table.add_column(column, justify="right", no_wrap=True)
    return table


# -- in a notebook ---------------------------------------------------------------------------------


class Notebook(View):
    """Shows a line with a progress bar in the output of the notebook's cell."""

    def __init__(self, state: RunState) -> None:
        from IPython.display import HTML, display

        self._html = HTML
        self._state = state
        self._shown = time.monotonic()
        self._line = ""
        self._handle = display(HTML(self._text()), display_id=True)

    def handle(self, event: Event) -> None:
        """Update the output a few times per second."""
        match event:
            case Waiting(line) | Problem(line):
                self._line = line
            case RoundEvaluated():
                last = self._state.last_evaluated
                self._line = in_words(last.figures) if last else ""
        if time.monotonic() - self._shown > REFRESH_S:
            self._shown = time.monotonic()
            self._handle.update(self._html(self._text()))

    def close(self) -> None:
        """Show the final state."""
        self._handle.update(self._html(self._text()))

    def _text(self) -> str:
        now, left = self._state, self._state.left
        rounds = f"round {now.round} of {now.config.algorithm.rounds}"
        rounds += "" if left is None else f", {duration(left)} left"
        words = rounds if now.forecast else "starting"
        return (
            f'<progress value="{now.share:.4f}" max="1" style="width:20em"></progress> '
            f"{escape(words)} &nbsp; {escape(self._line)}"
        )
