"""Writes what happens to nodes during the training to events.jsonl."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import override

from hierfl.cloud.views.background import is_droppable_event
from hierfl.cloud.views.base import Event, View
from hierfl.cloud.views.state import RESTART_TEXT, EventLine, RunState
from hierfl.config import CLOUD
from hierfl.file_names import RunFiles
from hierfl.quoting import escape_surrogates
from hierfl.records.events import RunEvent, append_event
from hierfl.records.status import find_status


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
        self._folder = folder
        # The cloud rewrites its status every few seconds, so this is its last sign of life.
        former = find_status(folder / RunFiles.STATUS)
        self._silent_since = former["written"] if former else 0.0
        self._read_position = state.change_count

    @override
    def handle(self, event: Event) -> None:
        """Append the node events that the run state has recorded since the last call.

        Raises:
            OSError: if the file cannot be written.
        """
        if is_droppable_event(event):
            return
        changes = self._state.get_changes_since(self._read_position)
        # None means that this writer fell too far behind; continue from the present.
        self._read_position = (
            self._state.change_count if changes is None else self._read_position + len(changes)
        )
        for line in changes or ():
            if line.wall_s is None:
                continue
            if line.node != CLOUD or line.kind == "restart":
                self._append_event(line)
            elif line.kind == "back" and (self._folder / RunFiles.EVENTS).exists():
                # An earlier process has ended within the first round.
                self._append_event(replace(line, text=RESTART_TEXT, is_fault=True, kind="restart"))

    def _append_event(self, line: EventLine) -> None:
        assert line.wall_s is not None
        since = round(self._silent_since, 3) if line.kind == "restart" else 0.0
        text = escape_surrogates(line.text)
        event = RunEvent(
            round(line.wall_s, 3),
            line.node,
            text,
            line.is_fault,
            round(line.at, 3),
            line.kind,
            since,
        )
        append_event(self._folder, event)
