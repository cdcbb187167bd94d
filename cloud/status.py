"""What the cloud says of its nodes beside the views: status.json, events.jsonl, notifications."""

from __future__ import annotations

import json
import logging
import os
import subprocess
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from queue import Full, Queue
from typing import Any
from urllib.parse import quote

from hierfl.cloud.metrics import figures_text
from hierfl.cloud.views.background import is_step
from hierfl.cloud.views.base import Awaited, Event, TrainingStarted, View, Waiting
from hierfl.cloud.views.state import Node, RunState
from hierfl.config import CLOUD
from hierfl.errors import escaped
from hierfl.link.roster import still_waiting
from hierfl.process.log_throttle import NewLines
from hierfl.process.periodic import Periodic
from hierfl.process.replace_file import replace_file
from hierfl.protocol.presence import ChildState
from hierfl.runs.lines import dumps
from hierfl.runs.repeated import worse_text
from hierfl.runs.results import EVENTS
from hierfl.runs.status import FILE, GONE, PAUSE, PAUSE_FRESH_S
from hierfl.units import join_names, moment, plural

log = logging.getLogger(__name__)

EVERY_S = 1.0
FRESH_S = 5.0
"""The longest interval between two updates of the file, s."""

SETTLED_S = 5.0
"""Seconds that a state must last before users are told of it."""

NOTIFIED = ".notified.json"
"""In the folder of runs that follow each other: the last state of each node that was notified."""


class StatusKeeper(Periodic):
    """A context manager that says who is missing and updates RUN/status.json, in a thread.

    Between two runs, the folder is that of the last one, and the file is pause.json.

    Args:
        state: the state of the run; its views are told for whom the run waits.
        folder: the run folder.
        notify: called with the changes of nodes, one per line.
    """

    def __init__(
        self, state: RunState, folder: Path, notify: Callable[[str], None] | None = None
    ) -> None:
        super().__init__(self._look, EVERY_S, "status")
        self._state, self._folder, self._notify = state, folder, notify
        self._awaited: tuple[str, ...] | None = None
        self._reminders = NewLines(lambda line: state.handle(Waiting(line)), at_once=False)
        self._written: Mapping[str, Any] = {}
        self._written_at = 0.0
        self._is_paused = state.phase == "paused"
        self._file = folder / (PAUSE if self._is_paused else FILE)
        self._fresh = PAUSE_FRESH_S if self._is_paused else FRESH_S  # a pause wears out SD cards
        self._repeats = state.config.repeat is not None
        self._settled = _notified(folder.parent / NOTIFIED) if self._repeats else {}

    def __exit__(self, *error: object) -> None:
        super().__exit__(*error)
        summary = self._state.summary
        worse = summary and summary.worse_than_former
        self._write(*([worse_text(worse)] if worse else []))
        if self._is_paused:
            with suppress(OSError):
                self._file.unlink()

    def _look(self) -> None:
        """Say who is missing, if that has changed or lasts, and write the file."""
        awaited = awaited_lines(self._state, self._folder, time.time())
        if awaited != self._awaited and not self._is_paused:
            self._awaited = awaited
            self._state.handle(Awaited(awaited))
        self._reminders.note(still_waiting(self._awaited or ()))
        self._write()

    def _write(self, *news: str) -> None:
        """Write the file, and send notifications about changes, and other news."""
        state, now, before = self._state, time.time(), dict(self._settled)
        status, lines = _status(state), [*self._changes(state.nodes[CLOUD], now), *news]
        with suppress(OSError):  # the run itself reports a full disk
            if status != self._written or now - self._written_at > self._fresh:
                self._written, self._written_at = status, now
                whole = {**status, **_costs(state), "written": now}
                replace_file(self._file, f"{dumps(whole)}\n".encode())
            if self._repeats and self._settled != before:
                replace_file(self._folder.parent / NOTIFIED, dumps(self._settled).encode())
        if self._notify is not None and lines:
            self._notify("\n".join([f"{state.config.name} in {self._folder}:", *lines]))

    def _changes(self, parent: Node, now: float) -> Iterator[str]:
        """Yield a line for each state that differs from the last one that was notified.

        Nodes below a missing node are left out.
        """
        for child in parent.children:
            if (one := child.state) is None:
                continue
            notified = self._settled.get(one.name)
            if one.state != notified and self._is_settled(child, one, now):
                if notified is not None or one.state != "attached":
                    yield f"{one.name} is {one.state} since {moment(one.since)}{_why(one)}"
                self._settled[one.name] = one.state
            if one.state == "attached":
                yield from self._changes(child, now)

    def _is_settled(self, node: Node, one: ChildState, now: float) -> bool:
        """Return whether a node's state is worth a notification.

        One that has not connected yet may be starting, unless a run has begun without it. Between
        two runs each node writes its model and starts anew, and nobody knows whether its data can
        be used again.
        """
        state, lasted = self._state, now - one.since
        if self._repeats and one.state == "attached" and node.here == 0:
            return False  # an edge without devices comes and goes with the runs
        if self._is_paused:
            quorum, starting = state.config.quorum, 0.0
            if one.state == "missing":
                starting = quorum.step_timeout if node.has_joined else quorum.round_timeout
            is_known = self._settled.get(one.name) != "turned away"
            return is_known and lasted >= SETTLED_S + starting
        if self._repeats and state.phase == "done":  # however short the run was
            return one.state in (*GONE, "attached")
        has_begun = self._repeats and state.phase == "training"
        return lasted >= SETTLED_S and (one.state != "missing" or node.has_joined or has_begun)


def _notified(file: Path) -> dict[str, str]:
    """Return the states of nodes in a file; none if it cannot be read."""
    try:
        return dict(json.loads(file.read_bytes()))
    except (OSError, ValueError, TypeError):
        return {}


def _status(state: RunState) -> dict[str, Any]:
    last = state.last_evaluated
    return {
        "name": state.config.name,
        "pid": os.getpid(),
        "address": state.address,
        "training": state.forecast is not None,
        "round": state.round,
        "rounds": state.config.algorithm.rounds,
        "share": round(state.share, 3),
        "figures": figures_text(last.figures) if last else "",
        "awaited": [*state.awaited],
        "edges": _nodes(state.nodes[CLOUD]),
        **({} if state.config.repeat is None else {"repeats": True}),
    }


def _costs(state: RunState) -> dict[str, Any]:
    """Return what the nodes cost; it changes all the time, which is no reason to write the file."""
    nodes, energy = state.costs.nodes(state.seconds), state.costs.energy(state.seconds)
    return {"node_costs": {**energy, "nodes": nodes}} if nodes or energy else {}


def _nodes(parent: Node) -> list[dict[str, Any]]:
    """Return the known states of all nodes below a node."""
    return [
        {
            "name": one.name, "state": one.state, "since": round(one.since, 1), "why": one.why,
            **({"devices": _nodes(child)} if child.children else {}),
        }
        for child in parent.children if (one := child.state)
    ]  # fmt: skip


def awaited_lines(state: RunState, folder: Path, now: float) -> tuple[str, ...]:
    """Return for whom a run waits, since when, and what to do: a line for each parent.

    Nodes below a missing node are left out.

    Args:
        state: the state of the run.
        folder: the run folder.
        now: the time, in seconds since 1970.
    """
    config, before = state.config, now - SETTLED_S

    def below(parent: Node) -> Iterator[str]:
        known = [(child, one) for child in parent.children if (one := child.state)]
        gone = [one for _, one in known if one.state in GONE]
        address = config.address_of(parent.name)
        if not parent.least:
            if long := [one for one in gone if one.since <= before]:
                yield _absence(long, f"{parent.name} at {address}", folder / "logs")
        elif parent.few_since is not None and parent.few_since <= before:
            kind = "device" if parent.name in config.tree.clusters else "edge"
            more = plural(parent.least - len(known) + len(gone), f"more {kind}")
            since = moment(parent.few_since)
            yield f"{more} at {parent.name} since {since} (start them; it is at {address})"
        for child, one in known:
            if child.children and one not in gone:
                yield from below(child)

    return (*below(state.nodes[CLOUD]),)


def _absence(gone: Sequence[ChildState], parent: str, logs: Path) -> str:
    """Return who is missing at a parent, since when, and what to do."""
    names = join_names(
        [
            f"{one.name}{'' if one.state == 'missing' else f' {one.state}'} "
            f"since {moment(one.since)}{_why(one)}"
            for one in gone
        ]
    )
    files = [file for one in gone if (file := logs / f"{one.name}.log").exists()]
    if files:  # `hierfl run` has started them
        return f"{names} (see {files[0]})"
    if all(one.state != "missing" for one in gone):  # they have reached it
        return f"{names} (correct this, and start {'it' if len(gone) == 1 else 'them'} again)"
    what = (
        "start it on its machine; if it runs, its log says why it cannot reach"
        if len(gone) == 1
        else "start them on their machines; if they run, their logs say why they cannot reach"
    )
    return f"{names} ({what} {parent})"


def _why(one: ChildState) -> str:
    return f": {one.why}" if one.why else ""


class EventLog(View):
    """Appends a line to RUN/events.jsonl for what happens to a node during the training.

    Times are those of metrics.jsonl: seconds since the first step, including earlier processes.

    Args:
        state: the state of the run.
        folder: the run folder.
    """

    def __init__(self, state: RunState, folder: Path) -> None:
        self._state, self._file = state, folder / EVENTS
        self._read = state.end

    def handle(self, event: Event) -> None:
        """Write what has happened since the last event.

        Raises:
            OSError: if the file cannot be written.
        """
        if is_step(event):
            return
        if isinstance(event, TrainingStarted) and event.earlier:
            self._write(event.earlier, CLOUD, "has been started again", bad=True)
        changes = self._state.since(self._read)
        self._read = self._state.end if changes is None else self._read + len(changes)
        for kind, line in changes or ():
            if kind == "line" and line.node != CLOUD and line.wall_s is not None:
                self._write(line.wall_s, line.node, line.text, bad=line.bad)

    def _write(self, wall_s: float, node: str, what: str, *, bad: bool) -> None:
        line = {"wall_s": round(wall_s, 3), "node": node, "what": what, "bad": bad}
        with self._file.open("a", encoding="utf-8") as file:
            file.write(f"{json.dumps(line)}\n")


# -- notifications, through a command or a webhook -------------------------------------------------


LONGEST_S = 30.0
"""The time limit of a command or a webhook, s."""

MOST_WAITING = 100

_OF_ADDRESSES = "%:/?#[]@!$&'()*+,;="
"""Signs that mean something in an address; others, such as spaces, are encoded."""


@contextmanager
def notifying(target: str | None) -> Iterator[Callable[[str], None]]:
    """Yield a function that queues a message; a thread sends them one after the other.

    Args:
        target: a shell command, which receives the message as standard input, or an http(s)
            address, which receives a POST request with {"text": MESSAGE}; None: nobody is told.
    """
    if not target:
        yield lambda message: None
        return
    send = _post if target.startswith(("http://", "https://")) else _pipe
    waiting: Queue[str | None] = Queue(MOST_WAITING)

    def tell(message: str) -> None:
        try:
            waiting.put_nowait(message)
        except Full:
            log.warning("notify: the queue is full, a message is dropped")

    def send_all() -> None:
        while (message := waiting.get()) is not None:
            try:
                send(target, message)
            except Exception as error:  # the next message may get through
                log.warning("notify failed: %s", escaped(str(error) or type(error).__name__))

    thread = threading.Thread(target=send_all, name="notify", daemon=True)
    thread.start()
    try:
        yield tell
    finally:
        with suppress(Full):  # nobody listens: what waits is lost
            waiting.put_nowait(None)
            thread.join(LONGEST_S)


def _pipe(command: str, message: str) -> None:
    subprocess.run(
        command,
        shell=True,
        input=f"{message}\n".encode(errors="backslashreplace"),
        timeout=LONGEST_S,
        check=True,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )


def _post(address: str, message: str) -> None:
    request = urllib.request.Request(
        quote(address, safe=_OF_ADDRESSES),
        json.dumps({"text": message}).encode(),
        {"Content-Type": "application/json"},
    )
    with urllib.request.urlopen(request, timeout=LONGEST_S):
        pass
