"""The view in a notebook: one line with a progress bar."""

from __future__ import annotations

import time
from html import escape

from hierfl.cloud.views.base import Event, Problem, RoundEvaluated, View, Waiting
from hierfl.cloud.views.state import RunState
from hierfl.cloud.views.summary import in_words
from hierfl.units import duration

REFRESH_S = 0.25


class Notebook(View):
    """Shows the progress in the output of the notebook's cell."""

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
