"""Writes what happens to nodes during the training to events.jsonl."""

from __future__ import annotations

import json
from pathlib import Path

from hierfl.cloud.views.background import is_droppable_event
from hierfl.cloud.views.base import Event, TrainingStarted, View
from hierfl.cloud.views.state import RunState
from hierfl.config import CLOUD
from hierfl.file_names import RunFiles
from hierfl.quoting import escape_surrogates


class EventLogWriter(View):
    """Appends a line to RUN/events.jsonl for what happens to a node during the training.

    Times are counted as in metrics.jsonl: seconds since the first step, including earlier
    processes.

    Args:
        state: the state of the run.
        folder: the run folder.
    """

    def __init__(self, state: RunState, folder: Path) -> None:
        self._state = state
        self._file = folder / RunFiles.EVENTS
        self._read_position = state.change_count

    def handle(self, event: Event) -> None:
        """Append the node events that the run state has recorded since the last call.

        Raises:
            OSError: if the file cannot be written.
        """
        if is_droppable_event(event):
            return
        if isinstance(event, TrainingStarted) and event.earlier:
            self._append_event(event.earlier, CLOUD, "has been started again", bad=True)
        changes = self._state.get_changes_since(self._read_position)
        # None means that this writer fell too far behind; continue from the present.
        self._read_position = (
            self._state.change_count if changes is None else self._read_position + len(changes)
        )
        for kind, line in changes or ():
            if kind == "line" and line.node != CLOUD and line.wall_s is not None:
                self._append_event(line.wall_s, line.node, line.text, bad=line.is_fault)

    def _append_event(self, wall_s: float, node: str, what: str, *, bad: bool) -> None:
        line = {
            "wall_s": round(wall_s, 3),
            "node": node,
            "what": escape_surrogates(what),
            "bad": bad,
        }
        with self._file.open("a", encoding="utf-8") as file:
            file.write(f"{json.dumps(line)}\n")
