"""Writes status.json."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, override

from hierfl.cloud.awaited_nodes import describe_awaited_nodes, describe_awaited_replies
from hierfl.cloud.node_notifier import NodeNotifier
from hierfl.cloud.views.base import Awaited, Waiting
from hierfl.cloud.views.state import NodeViewState, RunState
from hierfl.config import CLOUD
from hierfl.file_names import RunFiles
from hierfl.link.roster import format_waiting_message
from hierfl.process.log_throttle import RepeatedLineFilter
from hierfl.process.periodic import PeriodicThread
from hierfl.records.json_files import write_record
from hierfl.records.metrics import figures_text
from hierfl.records.warnings import describe_worse_model
from hierfl.runs.participation import describe_missed_rounds
from hierfl.runs.status import MAX_PAUSE_UPDATE_INTERVAL_S
from hierfl.telemetry.presence import ChildPresence

CHECK_INTERVAL_S = 1.0
MAX_WRITE_INTERVAL_S = 5.0
"""The maximum seconds between two writes of status.json."""


class StatusFileWriter(PeriodicThread):
    """A context manager whose thread writes the run's progress and nodes to RUN/status.json.

    Between two repeated runs, it writes pause.json in the folder of the last run instead.

    Args:
        state: the state of the run; it receives a `Waiting` event for nodes that the run waits for.
        folder: the run folder.
        notify: called with a line for each node whose state has changed.
    """

    def __init__(
        self, state: RunState, folder: Path, notify: Callable[[str], None] | None = None
    ) -> None:
        super().__init__(self._update_status, CHECK_INTERVAL_S, "status")
        self._state = state
        self._folder = folder
        self._notifier = NodeNotifier(state, folder, notify)
        self._awaited_lines: tuple[str, ...] | None = None
        self._reminders = RepeatedLineFilter(
            lambda line: state.handle(Waiting(line)), emit_immediately=False
        )
        self._written_status: Mapping[str, Any] = {}
        self._written_at = 0.0
        self._is_paused = state.phase == "paused"
        self._file = folder / (RunFiles.PAUSE if self._is_paused else RunFiles.STATUS)
        # A pause can last for days, and frequent writes would wear out an SD card.
        self._max_write_interval_s = (
            MAX_PAUSE_UPDATE_INTERVAL_S if self._is_paused else MAX_WRITE_INTERVAL_S
        )

    @override
    def __exit__(self, *error: object) -> None:
        super().__exit__(*error)
        summary = self._state.summary
        worse = summary and summary.worse_than_former
        self._written_status = {}  # the last payload must be written, even without another change
        self._write_file()
        self._notifier.report_changes(*([describe_worse_model(worse)] if worse else []))
        if self._is_paused:
            with suppress(OSError):
                self._file.unlink()

    def _update_status(self) -> None:
        """Report the missing nodes when they change, repeat that at times, and write the file."""
        awaited = describe_awaited_nodes(self._state, self._folder, time.time())
        if awaited != self._awaited_lines and not self._is_paused:
            self._awaited_lines = awaited
            self._state.handle(Awaited(awaited))
        self._reminders.submit_line(format_waiting_message(self._awaited_lines or ()))
        self._write_file()
        self._notifier.report_changes()

    def _write_file(self) -> None:
        state = self._state
        now = time.time()
        status = _build_status(state)
        with suppress(OSError):  # the run itself reports a full disk
            if (
                status != self._written_status
                or now - self._written_at > self._max_write_interval_s
            ):
                self._written_status = status
                self._written_at = now
                content = {**status, **_build_cost_status(state), "written": now}
                content["seconds"] = round(state.seconds, 3)
                if payload := {edge.name: edge.payload for edge in state.edges if edge.payload}:
                    content["edge_payload"] = payload
                write_record(self._file, content, durable=False)


def _build_status(state: RunState) -> dict[str, Any]:
    last = state.last_evaluated
    finished_rounds = state.metrics.round if state.metrics else 0
    missed = state.missed_rounds
    absences = describe_missed_rounds(state.config.tree, missed, finished_rounds) if missed else ""
    # Long rounds are normal, so these lines cause no reminders in the terminal.
    replies = describe_awaited_replies(state) if state.summary is None else ()
    return {
        "name": state.config.name,
        "pid": os.getpid(),
        "address": state.address,
        "training": state.forecast is not None,
        "round": state.round,
        "rounds": state.config.algorithm.rounds,
        "share": round(state.progress_fraction, 3),
        "figures": figures_text(last.figures) + last.coverage_gap if last else "",
        "figures_round": last.round if last else None,
        "awaited": [*state.awaited, *replies],
        "edges": _list_node_states(state.nodes[CLOUD]),
        **({"missed_rounds": dict(missed), "absences": absences} if missed else {}),
        **({} if state.config.repeat is None else {"repeats": True}),
    }


def _build_cost_status(state: RunState) -> dict[str, Any]:
    """Return the nodes' resource metrics; their constant changes do not trigger a write."""
    nodes = state.costs.get_recent_costs(state.seconds)
    energy = state.costs.summarize_energy(state.seconds)
    return {"node_costs": {**energy, "nodes": nodes}} if nodes or energy else {}


def _list_node_states(parent: NodeViewState) -> list[dict[str, Any]]:
    """Return the known states of all nodes below a node.

    What a disconnected node has last reported about its children is out of date.
    """
    return [
        {
            "name": child_state.name,
            "state": child_state.state,
            "since": round(child_state.since, 1),
            "why": child_state.why,
            **({"devices": _list_node_states(child)} if child.children else {}),
        }
        for child in parent.children
        if (child_state := _get_current_state(child))
    ]


def _get_current_state(node: NodeViewState) -> ChildPresence | None:
    """Return a node's state; `unknown` if a node above it is disconnected."""
    above = node.parent if node.away is None else None
    while above is not None and node.state is not None:
        if above.link is not None and not above.is_connected:
            return ChildPresence(
                node.name, "unknown", above.link.since, f"{above.name} is disconnected"
            )
        above = above.parent
    return node.state
