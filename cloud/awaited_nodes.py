"""Finds the nodes that a run waits for, and says what to do about them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from hierfl.cloud.views.state import NodeViewState, RunState
from hierfl.config import CLOUD
from hierfl.config.addresses import is_wildcard, split_address
from hierfl.file_names import RunFiles
from hierfl.membership.policy import compute_quorum_size
from hierfl.process.program import is_deployed_service
from hierfl.runs.status import ABSENT_STATES
from hierfl.telemetry.presence import ChildPresence
from hierfl.units import format_count, format_time, join_names

NOTIFY_DELAY_S = 5.0
"""Seconds that a node's state must last before users are notified of it.

A node that reconnects at once thus causes no alert.
"""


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
        elif _goes_on_without(state, parent, [*(child.name for child in gone), *lines_below]):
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


def describe_awaited_replies(state: RunState, parent: str = CLOUD) -> Iterator[str]:
    """Yield lines on the nodes whose replies or ballots a Flower app has long been waiting for.

    An edge is named only if it waits for none of its own children.
    """
    report = state.nodes[parent].awaited_replies
    for answer, waits in (("ballot for the vote", report.ballots), ("reply", report.replies)):
        since_by_name = {}
        for name, since in waits:
            node = state.nodes.get(name)
            if node is None:
                continue
            is_own_child = node.parent is state.nodes[parent]  # a device may be a guest
            lines_below = []
            if is_own_child and node.is_connected:
                lines_below = [*describe_awaited_replies(state, name)]
            yield from lines_below
            if not lines_below:
                since_by_name[name] = since
        if since_by_name:
            names = join_names([*since_by_name])
            since_text = format_time(max(since_by_name.values()))
            yield f"{names}: no {answer} since {since_text}"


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
            f"since {format_time(child.since)}{format_reason(child)}"
            for child in gone
        ]
    )
    files = [file for child in gone if (file := logs / f"{child.name}.log").exists()]
    if files:  # `hierfl run` has started them
        return f"{names} (see {files[0]})"
    has_reached_parent = all(child.state != "missing" for child in gone)
    if is_deployed_service():  # systemd starts the nodes, and the reader is on another machine
        place = "" if has_reached_parent else f"not connected to {parent}; "
        return f"{names} ({place}see `hierfl deploy logs TOPOLOGY`)"
    if has_reached_parent:
        return f"{names} (correct this, and start {'it' if len(gone) == 1 else 'them'} again)"
    remedy = (
        "start it on its machine; if it runs, its log says why it cannot reach"
        if len(gone) == 1
        else "start them on their machines; if they run, their logs say why they cannot reach"
    )
    return f"{names} ({remedy} {parent})"


def format_reason(child: ChildPresence) -> str:
    """Return ": REASON" for a node's state, or "" if it has none."""
    return f": {child.why}" if child.why else ""
