"""The cloud between two runs: it says which nodes wait for the next one, and begins it."""

from __future__ import annotations

import time

from hierfl.cloud.notify import notifying
from hierfl.cloud.status import EVERY_S, StatusKeeper
from hierfl.cloud.views.base import EdgeProgress
from hierfl.cloud.views.state import RunState
from hierfl.config import Config
from hierfl.process.periodic import Periodic
from hierfl.protocol.attendance import Coming
from hierfl.protocol.farewell import Waiting, pausing
from hierfl.protocol.progress import DevicesAttached
from hierfl.runs.repeated import POLL_S, NextRun, last_model


def wait(following: NextRun) -> Coming:
    """Wait until a run is due, and nodes wait for it; return those that do.

    Raises:
        HierflError: if the cloud's address cannot be bound.
    """
    config, last = following.config, following.last
    if last is None:
        return None
    state = RunState(config)
    state.pause(following.text)
    with (
        notifying(config.notify) as tell,
        pausing(config, model=last_model(last.parent)) as waiting,
        StatusKeeper(state, last, tell),
        Periodic(lambda: _note(waiting, state), EVERY_S, "presence"),
    ):
        began = time.monotonic()
        following.wait(waiting.rows)
        return _assembled(config, waiting, began)


def _note(waiting: Waiting, state: RunState) -> None:
    """Tell the state which nodes wait."""
    there, silent = waiting.nodes(), waiting.silent()
    for parent, children in state.config.tree.children.items():
        if parent not in silent:
            missing = tuple(child for child in children if child not in there)
            report = DevicesAttached(len(children) - len(missing), len(children), missing)
            state.update(EdgeProgress(parent, report))


def _assembled(config: Config, waiting: Waiting, began: float) -> frozenset[str]:
    """Return the nodes that wait, once each edge has a device; it waits for the others itself.

    The first edge has `round_timeout` seconds for that, and the others `step_timeout` more. If one
    has a device already, these count from the time `began`, at which the pause did.
    """
    clusters, quorum = config.tree.clusters.values(), config.quorum
    deadline, since = time.monotonic() + quorum.round_timeout, began
    while True:
        there = waiting.nodes()
        ready = [not there.isdisjoint(devices) for devices in clusters]
        if any(ready):
            deadline = min(deadline, since + quorum.step_timeout)
        if all(ready) or (since := time.monotonic()) >= deadline:
            return there
        time.sleep(POLL_S)
