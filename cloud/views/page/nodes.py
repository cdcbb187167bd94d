"""Converts the nodes of a run into the JSON data from which the live page draws the tree."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any, Literal

from hierfl.cloud.views.clusters import (
    count_expected_voters,
    get_moved_devices,
    group_devices_by_edge,
)
from hierfl.cloud.views.state import NodeViewState, RunPhase, RunState
from hierfl.runs.slow_devices import find_slow_nodes, measure_answer_times
from hierfl.telemetry.progress import NodeCostMetrics, StepDone

FINAL_PHASES = ("done", "stopped")
"""The phases in which no node is active."""

SLOW_MARGIN_S = 0.05
"""A smaller difference makes no node slow here: over a few seconds, short times vary widely."""


def get_live_costs(state: RunState) -> dict[str, NodeCostMetrics]:
    """Return the recent resource metrics of the nodes that are connected now, by name."""
    if state.phase in FINAL_PHASES:
        return {}
    moved = get_moved_devices(state)
    return {
        name: cost
        for name, cost in state.costs.get_recent_costs(state.seconds).items()
        if name in state.nodes and moved.get(name, state.nodes[name]).is_reachable is not False
    }


class NodeSerializer:
    """Returns the regions, edges and devices of a run at one moment as JSON data.

    Args:
        state: the state of the run.
        costs: see `get_live_costs`.
        waits: whether the training makes no progress; the edges' speeds are then outdated.
    """

    def __init__(self, state: RunState, costs: Mapping[str, NodeCostMetrics], waits: bool) -> None:
        self._state = state
        self._phase = state.phase
        self._waits = waits
        self._clusters = group_devices_by_edge(state)
        self._guest_counts = Counter(edge.name for edge in get_moved_devices(state).values())
        self._answer_times = measure_answer_times(costs)
        step_times = {
            edge.name: 1 / step.steps_per_s
            for edge in state.edges
            if (step := self._get_current_step(edge)) and step.steps_per_s
        }
        self._slow_nodes = {
            name
            for times in (self._answer_times, step_times)
            for name in find_slow_nodes(times, SLOW_MARGIN_S)
        }

    def serialize_regions(self) -> list[dict[str, Any]]:
        """Return the regions, parents first."""
        return [self._serialize_inner_node(region, "training") for region in self._state.regions]

    def serialize_edges(self) -> list[dict[str, Any]]:
        """Return the edges, each with its progress and the devices that are at it now."""
        return [self._serialize_edge(edge) for edge in self._state.edges]

    def _get_current_step(self, edge: NodeViewState) -> StepDone | None:
        """Return an edge's last step, unless that step's speed and voters are out of date."""
        step = edge.last_step
        if step is None or self._phase in FINAL_PHASES:
            return step
        has_lost_voters = (
            bool(edge.children)
            and edge.connected_children is not None
            and edge.connected_children + self._guest_counts[edge.name] < step.voters
        )
        return None if self._waits or edge.is_reachable is False or has_lost_voters else step

    def _serialize_edge(self, edge: NodeViewState) -> dict[str, Any]:
        last = edge.last_step
        current = self._get_current_step(edge)
        busy = "voting" if last else "waiting"
        shown = self._clusters[edge.name]
        return {
            **self._serialize_inner_node(edge, busy),
            "slow": self._is_slow(edge),
            "limits": self._describe_link_limits(edge),
            "missed_rounds": self._state.missed_rounds.get(edge.name, 0),
            "is_device": not edge.children,
            "devices": [self._serialize_device(device, edge, busy) for device in shown],
            "awake": count_expected_voters(self._state, edge, len(shown)),
            "round": last.round if last else None,
            "step": last.step if last else None,
            "bytes": edge.payload or None,
            "steps_per_s": current.steps_per_s if current else None,
            "voters": current.voters if current else None,
        }

    def _serialize_device(
        self, device: NodeViewState, edge: NodeViewState, busy_state: str
    ) -> dict[str, Any]:
        home = device.parent.name if device.parent and device.parent is not edge else None
        # Only a round's report tells of a device at another edge.
        is_unknown = _is_missing(edge, self._phase) or (home is not None and device.away is None)
        return {
            **self._serialize_node(device, busy_state, is_unknown),
            "slow": self._is_slow(device),
            "limits": self._describe_link_limits(device),
            "answer_s": self._answer_times.get(device.name),
            "missed_rounds": self._state.missed_rounds.get(device.name, 0),
            "home": home,
        }

    def _serialize_inner_node(self, node: NodeViewState, busy_state: str) -> dict[str, Any]:
        """Return an edge or a region, with its parent."""
        parent = node.parent
        assert parent is not None
        return {
            **self._serialize_node(node, busy_state, _is_missing(parent, self._phase)),
            "parent": parent.name,
        }

    def _serialize_node(
        self, node: NodeViewState, busy_state: str, is_cut_off: bool
    ) -> dict[str, Any]:
        """Return a node, its state, and since when it is in this state if something is wrong.

        Args:
            node: the node.
            busy_state: the node's state in the training if nothing is wrong.
            is_cut_off: whether its state is unknown, as below a missing parent.
        """
        phase = self._phase
        known = node.state
        since = None
        state: str = busy_state if phase == "training" else phase
        if node.has_failed:
            state = "failed"
        elif phase in FINAL_PHASES:
            pass
        elif is_cut_off:
            state = "unknown"
        elif known is None:
            state = "missing" if _is_missing(node, phase) else state
        elif known.state != "attached":
            state = known.state
            since = known.since
        return {"name": node.name, "state": state, "since": since}

    def _is_slow(self, node: NodeViewState) -> bool:
        return self._phase == "training" and node.name in self._slow_nodes

    def _describe_link_limits(self, node: NodeViewState) -> str:
        """Return what `links` sets for a node's link, such as "up 1mbit, loss 0.02"."""
        links = self._state.config.links
        role: Literal["edge", "device"] = "edge" if node.children else "device"
        # `of` copies the section, which is too slow for each of thousands of devices.
        link = links.of(role, node.name) if node.name in links.nodes else getattr(links, role)
        return ", ".join(f"{key} {value}" for key, value in vars(link).items() if value)


def _is_missing(node: NodeViewState, phase: RunPhase) -> bool:
    """Return whether a node is not connected, or has not been heard of before the training."""
    is_unheard = node.link is None and node.connected_children is None
    return node.is_reachable is False or (is_unheard and phase == "waiting")
