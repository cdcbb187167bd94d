"""The files status.json and pause.json, with the progress of a run and the state of its nodes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NotRequired, TypedDict, cast

from hierfl.records.json_files import JsonRow, find_record
from hierfl.typed_json import (
    FiniteNumber,
    JsonCount,
    NonNegativeNumber,
    Timestamp,
    validate_json_value,
)


class NodeStatus(TypedDict):
    """A node's state, since when and why it has that state, and the nodes below it."""

    name: str
    state: str
    since: Timestamp
    why: str
    devices: NotRequired[list[NodeStatus]]


class NodeCosts(TypedDict):
    """The resource metrics by node; the energy so far stands beside them."""

    nodes: dict[str, Any]


class RunStatus(TypedDict):
    """The keys of a status that hierfl reads; docs/watching.md describes them."""

    name: str
    training: bool
    round: int
    rounds: int
    figures: str
    written: FiniteNumber
    edges: list[NodeStatus]
    figures_round: NotRequired[int | None]
    seconds: NotRequired[NonNegativeNumber]
    awaited: NotRequired[list[str]]
    absences: NotRequired[str]
    edge_payload: NotRequired[dict[str, JsonCount]]
    node_costs: NotRequired[NodeCosts | None]


def parse_status(stored: JsonRow) -> RunStatus:
    """Return a status with all its keys, also unknown ones; raise ValueError if it is damaged."""
    validate_json_value(RunStatus, stored)
    return cast(RunStatus, stored)


def find_status(source: Path | str) -> RunStatus | None:
    """Return the status in a file or in a JSON text; None if it is missing or damaged."""
    return find_record(source, parse_status)


def walk_nodes(nodes: Iterable[NodeStatus]) -> Iterator[NodeStatus]:
    """Yield the nodes and all nodes below them, parents first."""
    for node in nodes:
        yield node
        yield from walk_nodes(node.get("devices", ()))
