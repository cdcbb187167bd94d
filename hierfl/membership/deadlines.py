"""All time limits of membership, derived from `quorum` and `failover`.

A child's limit expires before its parent's, so that a fault is handled at the lowest tier that can
handle it:

    a device leaves its edge, and an edge its device   after `failover.after`
    the edge's parent leaves the edge                  after twice that
    an edge begins without a device                    after a grace, at the latest after T
    its parent waits for an edge that can begin        a heartbeat longer than that

T is `quorum.round_timeout`.

At the start of a run, with `repeat`, a parent waits T for each tier below it. For a child that was
connected between runs but shows no activity, it waits until `DEVICE_STARTUP_S` after the last
arrival. A region with a quorum, below a parent with `min_edges`, waits `DEVICE_STARTUP_S` for its
other edges.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from hierfl.config import CLOUD, Config
from hierfl.config.tree import Tree

ARRIVAL_GRACE_S = 30.0
"""With `failover`, a run begins when no further child has come for at least so many seconds."""

DEVICE_STARTUP_S = 60.0
"""Seconds allowed for a node that is known to run, to load PyTorch, its data and its model."""

CALL_GAP_S = 3.0
"""Seconds between two calls of a child that is preparing; a restart by systemd takes longer."""

SUSPENSION_S = 60.0
"""Seconds for which a child that keeps crashing is turned away, at least."""

MAX_RETRY_DELAY_S = 10.0
"""The most seconds between two attempts of a child to reach its parent."""

GOODBYE_DURATION_S = MAX_RETRY_DELAY_S + 2.0
"""Seconds for which the end of a run is announced; each waiting node retries within this time."""

NEXT_PARENT_DELAY_S = 0.5
"""Seconds that a child without any parent waits before it calls the next parent in its list."""

UNFINISHED_WORK_S = 2.0
"""Seconds for which an edge or a region still waits for its children after the end of its run."""


@dataclass(frozen=True)
class ParentDeadlines:
    """The seconds for which a parent waits; infinite where it has no limit.

    Attributes:
        start: for enough children to begin a run.
        grace: with a minimum of children, for the other children once the minimum is there.
        arrival: with `failover`, for the next child at the start of a run.
        preparation: for a child that is collecting its data or children, from its first call.
        first_connection: with `failover`, for a child to find a parent that was started again.
        reconnection: with `failover`, for a child that has lost its connection.
        move: with `failover`, for a device to leave an edge that it has lost.
        settling: with `failover`, at the start of a run, for edges and devices that were there
            before this parent to find their own parents.
        restart: with a quorum below 1, for an edge or a region that has lost its connection; with
            `quorum.wait_for_slow_devices`, for such a device.
        stall: for a connected child that has too few children of its own.
        first_stall: for a connected child that has not yet had enough children of its own.
        retry: with `failover`, for enough children to begin a round again.
        suspension: before it admits a child again that keeps crashing.
    """

    start: float = math.inf
    grace: float = 0.0
    arrival: float = math.inf
    preparation: float = 0.0
    first_connection: float = math.inf
    reconnection: float = math.inf
    move: float = math.inf
    restart: float = math.inf
    stall: float = math.inf
    first_stall: float = math.inf
    retry: float = 0.0
    suspension: float = SUSPENSION_S
    settling: float = 0.0

    @classmethod
    def from_config(cls, config: Config, parent: str, is_launched: bool = False) -> ParentDeadlines:
        """Return a parent's limits; `is_launched`: `hierfl run` has started all nodes."""
        quorum = config.quorum
        tiers = _count_tiers_below(config.tree, parent)
        after = get_failover_delay_s(config)
        # The devices of a missing edge must have time to find another edge, and to be reported.
        arrival = max(ARRIVAL_GRACE_S, quorum.step_timeout, 3 * after)
        if is_launched:
            arrival = max(arrival, 2 * DEVICE_STARTUP_S)
        start = quorum.round_timeout * (1 if config.repeat is None else tiers)
        grace = _compute_grace_s(config, parent, is_launched)
        is_tolerant = parent in config.tree.min_children or config.quorum_of(parent) < 1
        return cls(
            start=start,
            grace=grace,
            arrival=min(arrival, start),
            preparation=start + (tiers - 1) * quorum.heartbeat,
            first_connection=quorum.step_timeout,
            reconnection=after if tiers == 1 else 2 * after,
            move=after,
            settling=min(max(after, quorum.heartbeat), start / 2) if config.failover else 0.0,
            restart=quorum.step_timeout if tiers == 1 else DEVICE_STARTUP_S,
            stall=quorum.heartbeat,
            first_stall=grace if is_tolerant else 2 * DEVICE_STARTUP_S,
            retry=quorum.round_timeout if parent == CLOUD else 2 * after,
            suspension=max(SUSPENSION_S, 3 * (after if config.failover else quorum.heartbeat)),
        )


def get_failover_delay_s(config: Config) -> float:
    """Return the seconds after which a device or an edge gives up a link; infinite: never."""
    return math.inf if config.failover is None else config.failover.after


def compute_max_retry_delay_s(config: Config) -> float:
    """Return the most seconds between a child's calls, so that it is back before it is left out."""
    return min(MAX_RETRY_DELAY_S, get_failover_delay_s(config) / 4)


def compute_model_wait_s(config: Config) -> float:
    """Return how long a node asks for a missed model, which its parent must first save or fetch."""
    return max(config.quorum.step_timeout, 2 * GOODBYE_DURATION_S)


def _compute_grace_s(config: Config, parent: str, is_launched: bool) -> float:
    """Return `ParentDeadlines.grace`; a child that has a grace itself comes that much later."""
    tree = config.tree
    # The nodes that `hierfl run` has started are on their way, however long they load their data.
    own_s = config.quorum.step_timeout if is_launched else config.quorum.heartbeat
    below_s = (
        _compute_grace_s(config, name, is_launched)
        for name in tree.children[parent]
        if name in tree.children and tree.min_children.keys() & {name, *tree.names_below(name)}
    )
    return own_s + max(below_s, default=0.0)


def _count_tiers_below(tree: Tree, name: str) -> int:
    children = tree.children.get(name, ())
    return max((1 + _count_tiers_below(tree, child) for child in children), default=0)
