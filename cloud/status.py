"""Writes status.json, reports missing nodes, and notifies users when a node's state changes."""

from __future__ import annotations

import json
import logging
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from hierfl.cloud.metrics import figures_text
from hierfl.cloud.views.base import Awaited, Waiting
from hierfl.cloud.views.state import NodeViewState, RunState
from hierfl.config import CLOUD
from hierfl.config.addresses import is_wildcard, split_address
from hierfl.file_names import RunFiles
from hierfl.link.roster import format_waiting_message
from hierfl.membership.policy import compute_quorum_size
from hierfl.process.log_throttle import RepeatedLineFilter
from hierfl.process.periodic import PeriodicThread
from hierfl.process.replace_file import replace_file
from hierfl.runs.participation import describe_missed_rounds
from hierfl.runs.repeated import describe_worse_model
from hierfl.runs.status import ABSENT_STATES, MAX_PAUSE_UPDATE_INTERVAL_S
from hierfl.runs.strict_json import dump_strict_json
from hierfl.telemetry.presence import ChildPresence
from hierfl.units import format_count, format_time, join_names

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 1.0
MAX_WRITE_INTERVAL_S = 5.0
"""The maximum seconds between two writes of status.json."""

NOTIFY_DELAY_S = 5.0
"""Seconds that a node's state must last before users are notified of it."""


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
        self._notify = notify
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
        self._repeats = state.config.repeat is not None
        self._notified_edges: dict[str, str | None] = {}
        self._notified_states = (
            _read_notified_states(folder.parent / RunFiles.NOTIFIED_STATES) if self._repeats else {}
        )

    def __exit__(self, *error: object) -> None:
        super().__exit__(*error)
        summary = self._state.summary
        worse = summary and summary.worse_than_former
        self._write_and_notify(*([describe_worse_model(worse)] if worse else []))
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
        self._write_and_notify()

    def _write_and_notify(self, *news: str) -> None:
        """Write the file, and send notifications about changes, and other news."""
        state = self._state
        now = time.time()
        before = dict(self._notified_states)
        status = _build_status(state)
        lines = [*self._iter_state_changes(state.nodes[CLOUD], now), *self._iter_moves(), *news]
        with suppress(OSError):  # the run itself reports a full disk
            if (
                status != self._written_status
                or now - self._written_at > self._max_write_interval_s
            ):
                self._written_status = status
                self._written_at = now
                content = {**status, **_build_cost_status(state), "written": now}
                replace_file(self._file, f"{dump_strict_json(content)}\n".encode(), durable=False)
            if self._repeats and self._notified_states != before:
                replace_file(
                    self._folder.parent / RunFiles.NOTIFIED_STATES,
                    dump_strict_json(self._notified_states).encode(),
                )
        if self._notify is not None and lines:
            self._notify("\n".join([f"{state.config.name} in {self._folder}:", *lines]))

    def _iter_state_changes(self, parent: NodeViewState, now: float) -> Iterator[str]:
        """Yield a line for each state that differs from the last one that was notified.

        Nodes below a missing node are left out.
        """
        for child in parent.children:
            if (child_state := child.state) is None:
                continue
            notified = self._notified_states.get(child_state.name)
            if child_state.state != notified and self._is_worth_notifying(child, child_state, now):
                # A node's first connection is expected, and needs no notification.
                if notified is not None or child_state.state != "attached":
                    since = format_time(child_state.since)
                    reason = _format_reason(child_state)
                    yield f"{child_state.name} is {child_state.state} since {since}{reason}"
                self._notified_states[child_state.name] = child_state.state
            if child_state.state == "attached":
                yield from self._iter_state_changes(child, now)

    def _iter_moves(self) -> Iterator[str]:
        """Yield a line for each device that has changed its edge; not if moves are planned."""
        config = self._state.config
        if config.failover is None or config.mobility is not None:
            return
        for node in self._state.nodes.values():
            notified = self._notified_edges.get(node.name)
            edge = node.current_edge
            if edge != notified and node.parent is not None:
                self._notified_edges[node.name] = edge
                own_edge = node.parent.name
                yield f"{node.name} has moved from {notified or own_edge} to {edge or own_edge}"

    def _is_worth_notifying(
        self, node: NodeViewState, child_state: ChildPresence, now: float
    ) -> bool:
        """Return whether a node's state is worth a notification.

        A node that has never connected may still be starting, unless a run has begun without it.
        Between two runs each node saves its model and restarts, so it gets more time; and whether
        the data of a refused node is usable again is unknown until the next run.
        """
        state = self._state
        lasted = now - child_state.since
        if self._repeats and child_state.state == "attached" and node.connected_children == 0:
            return False  # an edge without devices comes and goes with the runs
        if self._is_paused:
            quorum = state.config.quorum
            starting = 0.0
            if child_state.state == "missing":
                starting = quorum.step_timeout if node.has_joined else quorum.round_timeout
            is_known = self._notified_states.get(child_state.name) != "turned away"
            return is_known and lasted >= NOTIFY_DELAY_S + starting
        if self._repeats and state.phase == "done":  # however short the run was
            return child_state.state in (*ABSENT_STATES, "attached")
        has_begun = self._repeats and state.phase == "training"
        return lasted >= NOTIFY_DELAY_S and (
            child_state.state != "missing" or node.has_joined or has_begun
        )


def _read_notified_states(file: Path) -> dict[str, str]:
    """Return the states of nodes in a file; none if it cannot be read."""
    try:
        return dict(json.loads(file.read_bytes()))
    except (OSError, ValueError, TypeError):
        return {}


def _build_status(state: RunState) -> dict[str, Any]:
    last = state.last_evaluated
    finished_rounds = state.metrics.round if state.metrics else 0
    missed = state.missed_rounds
    absences = describe_missed_rounds(state.config.tree, missed, finished_rounds) if missed else ""
    return {
        "name": state.config.name,
        "pid": os.getpid(),
        "address": state.address,
        "training": state.forecast is not None,
        "round": state.round,
        "rounds": state.config.algorithm.rounds,
        "share": round(state.progress_fraction, 3),
        "figures": figures_text(last.figures) if last else "",
        "awaited": [*state.awaited],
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


def describe_awaited_nodes(state: RunState, folder: Path, now: float) -> tuple[str, ...]:
    """Return a line per parent: which nodes the run waits for, since when, and the remedy.

    Nodes below a missing node are left out, and so are nodes without which a quorum goes on.

    Args:
        state: the state of the run.
        folder: the run folder.
        now: the time, in seconds since 1970.
    """
    config = state.config
    cutoff = now - NOTIFY_DELAY_S

    def describe_below(parent: NodeViewState) -> Iterator[str]:
        known = [(child, child_state) for child in parent.children if (child_state := child.state)]
        gone = [child_state for _, child_state in known if child_state.state in ABSENT_STATES]
        lines_below = {
            child.name: lines
            for child, child_state in known
            if child.children and child_state not in gone and (lines := [*describe_below(child)])
        }
        limit = ""
        if parent.awaited is not None:
            ends = {name: until for name, until, remark in parent.awaited.waits if not remark}
            gone = [child_state for child_state in gone if child_state.name in ends]
            limit = _format_limit(
                [ends[child_state.name] for child_state in gone] or [*ends.values()]
            )
            for name in parent.awaited.spared:
                lines_below.pop(name, None)
            for name, until, remark in parent.awaited.waits:
                if remark and name in state.nodes:
                    yield f"{name}, which {remark} (see its log){_format_limit([until])}"
        elif _goes_on_without(state, parent, [*(one.name for one in gone), *lines_below]):
            return
        elif parent.min_children:
            gone = []
        place = describe_address(config.address_of(parent.name))
        if parent.too_few_since is None:
            if long_gone := [child_state for child_state in gone if child_state.since <= cutoff]:
                yield (
                    _describe_absence(long_gone, f"{parent.name}{place}", folder / RunFiles.LOGS)
                    + limit
                )
        elif parent.too_few_since <= cutoff and (parent.awaited is None or parent.awaited.waits):
            kind = "device" if parent.name in config.tree.clusters else "edge"
            more = format_count(
                parent.min_children - (parent.connected_children or 0), f"more {kind}"
            )
            since = format_time(parent.too_few_since)
            remedy = f"start them; it is{place}" if place else "start them"
            yield f"{more} at {parent.name} since {since} ({remedy}){limit}"
        for lines in lines_below.values():
            yield from lines

    return (*describe_below(state.nodes[CLOUD]),)


def _format_limit(ends: Sequence[float]) -> str:
    """Return ", until TIME" for waits that end at these times; "" if one has no end, which is 0."""
    return f", until {format_time(max(ends))}" if ends and all(ends) else ""


def _goes_on_without(state: RunState, parent: NodeViewState, names: Sequence[str]) -> bool:
    """Return whether a parent that does not report its waits goes on without these children."""
    config = state.config
    if state.phase != "training":
        return False
    if config.failover is not None:
        return bool(state.nodes[CLOUD].connected_children)
    children = len(parent.children)
    if parent.min_children:
        connected = sum(
            child.state is not None and child.state.state not in ABSENT_STATES
            for child in parent.children
            if child.name not in names
        )
        return connected >= parent.min_children
    if config.quorum.wait_for_slow_edges and parent.name not in config.tree.clusters:
        missed = state.missed_rounds
        if any(missed.get(name, 0) < config.quorum.max_missed for name in names):
            return False
    return children - len(names) >= compute_quorum_size(config.quorum_of(parent.name), children)


def describe_address(address: str) -> str:
    """Return where children find a parent, as " at ...", or "" if its address does not tell.

    The cloud's copy of the topology may have port 0 for an edge that gets its address by `--set`.

    >>> [describe_address(text) for text in ("east:9400", "0.0.0.0:9400", "127.0.0.1:0")]
    [' at east:9400', ' at port 9400', '']
    """
    host, port = split_address(address)
    if port == 0:
        return ""
    return f" at port {port}" if is_wildcard(host) else f" at {address}"


def _describe_absence(gone: Sequence[ChildPresence], parent: str, logs: Path) -> str:
    """Return which children of a parent are absent, since when, and the remedy."""
    names = join_names(
        [
            f"{child.name}{'' if child.state == 'missing' else f' {child.state}'} "
            f"since {format_time(child.since)}{_format_reason(child)}"
            for child in gone
        ]
    )
    files = [file for child in gone if (file := logs / f"{child.name}.log").exists()]
    if files:  # `hierfl run` has started them
        return f"{names} (see {files[0]})"
    if all(child.state != "missing" for child in gone):  # they reached the parent
        return f"{names} (correct this, and start {'it' if len(gone) == 1 else 'them'} again)"
    remedy = (
        "start it on its machine; if it runs, its log says why it cannot reach"
        if len(gone) == 1
        else "start them on their machines; if they run, their logs say why they cannot reach"
    )
    return f"{names} ({remedy} {parent})"


def _format_reason(child: ChildPresence) -> str:
    return f": {child.why}" if child.why else ""
