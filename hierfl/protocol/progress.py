"""Progress messages to the cloud, sent as JSON. Nodes ignore the kinds that they do not know."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, fields
from typing import Annotated, Any, Literal, TypeAlias, get_args

from pydantic import AfterValidator, Field, PlainValidator, StrictBool

from hierfl.config.tree import Tree
from hierfl.errors import PayloadError, shortened
from hierfl.link.traffic import FaultCounts
from hierfl.protocol.tier_traffic import TierTraffic
from hierfl.protocol.typed_json import Amount, Count, Many, Number, Text, typed

MAX_TIME = 1e11
"""Times are below it, in seconds since 1970. `time.localtime` fails for much larger ones."""

STALE_S = 15.0
"""Seconds after which the costs of a node are not those of the present any more."""

FORMER_STATES = {"away": "late"}
"""States that nodes of 0.1.0 report, and what they are called now."""

Time = Annotated[Amount, Field(lt=MAX_TIME)]
State = Annotated[Text, AfterValidator(lambda state: FORMER_STATES.get(state, state))]
Reason = Annotated[Text, AfterValidator(shortened)]
Tiers = Annotated[Many[Count], AfterValidator(lambda n: tuple(TierTraffic.from_list(n).to_list()))]
Faults = Annotated[Many[Count], AfterValidator(lambda n: tuple(FaultCounts.from_list(n).to_list()))]


@dataclass(frozen=True)
class DevicesAttached:
    """A child of an edge or a region connected or disconnected.

    Attributes:
        devices: the number of children that are connected now.
        of: the number of children in the topology.
        missing: the names of the children that are not connected, in the topology's order.
    """

    devices: Count
    of: Count
    missing: Many[Text] = ()


@dataclass(frozen=True)
class StepDone:
    """An edge finished a step. It is not sent for every step.

    Attributes:
        round: t, from 1.
        step: s, from 1.
        steps_per_s: the edge's steps per second in this round.
        voters: the number of ballots in the step.
        payload: bytes between the edge and its devices since the edge's process started.
    """

    round: Count
    step: Count
    steps_per_s: Amount
    voters: Count
    payload: Count


@dataclass(frozen=True)
class DeviceStates:
    """The devices of an edge that have problems; sent when their states change.

    Attributes:
        states: the fields of `ChildState` for each of them; see `hierfl.protocol.presence`.
    """

    states: Many[tuple[Text, State, Time, Reason]]


@dataclass(frozen=True)
class LinkTraffic:
    """The traffic between an edge or a region and its children; only with Flower apps.

    All numbers are counted since the node's process started.

    Attributes:
        traffic: `TierTraffic.to_list`.
        float32: the same if all numbers had been sent as float32; empty from edges of 0.1.0.
        faults: `FaultCounts.to_list`, likewise.
    """

    traffic: Tiers
    float32: Tiers = ()
    faults: Annotated[Faults, Field(validate_default=True)] = ()


Cost: TypeAlias = Mapping[str, Any]
"""Those of `FIGURES` that are known of a node, for its last seconds."""

FIGURES: dict[str, Any] = {
    "cpu": Annotated[Amount, Field(le=1)],
    "memory": Annotated[Count, Field(gt=0)],
    "celsius": Annotated[Number, Field(gt=-100, lt=200)],
    "throttled": Literal["", "heat", "voltage", "quota"],
    "crowded": StrictBool,
    "watts": Annotated[Amount, Field(lt=1e9)],
    "source": Literal["meter", "pmic", "rapl", "hwmon", "estimate"],
    "devices": Annotated[Count, Field(gt=0)],
    "gradient_s": Time,
    "answer_s": Time,
}
"""What a node costs, and which values are valid; docs/watching.md says what they mean."""


def valid_cost(values: object) -> Cost:
    """Return the figures that this release knows, and whose values are valid.

    >>> valid_cost({"cpu": 0.5, "watts": "many", "lumen": 3})
    {'cpu': 0.5}
    """
    found = {}
    for name, value in values.items() if isinstance(values, dict) else ():
        with suppress(KeyError, ValueError):
            found[name] = typed(FIGURES[name], value)
    return found


@dataclass(frozen=True)
class Costs:
    """What nodes cost; sent every few seconds.

    Attributes:
        costs: the figures of the sender, and of its devices if it is an edge, by name.
    """

    costs: dict[str, Annotated[Cost, PlainValidator(valid_cost)]]


NodeProgress: TypeAlias = DevicesAttached | StepDone | DeviceStates | LinkTraffic | Costs


@dataclass(frozen=True)
class Forwarded:
    """A progress message that a region forwards.

    Attributes:
        node: the edge or region that sent it.
        progress: the message.
    """

    node: str
    progress: NodeProgress


Progress: TypeAlias = NodeProgress | Forwarded

_KINDS: dict[frozenset[str], type[NodeProgress]] = {
    frozenset(spec.name for spec in fields(kind)): kind for kind in get_args(NodeProgress)
} | {frozenset(("traffic",)): LinkTraffic}


def to_json(progress: Progress) -> bytes:
    """Serialize a progress message.

    >>> to_json(DevicesAttached(1, 2, ("pi-7",)))
    b'{"devices": 1, "of": 2, "missing": ["pi-7"]}'
    """
    return json.dumps(asdict(progress)).encode()


def from_json(data: bytes) -> Progress:
    """Undo `to_json`.

    Raises:
        PayloadError: if the bytes are malformed, or a number is negative or not finite.
    """
    try:
        values = json.loads(data)
        if isinstance(values, dict) and values.keys() == {"node", "progress"}:
            return Forwarded(typed(Text, values["node"]), _from_values(values["progress"]))
        return _from_values(values)
    except (ValueError, RecursionError) as error:
        raise PayloadError(shortened(f"an invalid progress message: {error}")) from None


def _from_values(values: object) -> NodeProgress:
    """Return the message of the kind that has these keys, or raise ValueError."""
    if not isinstance(values, dict) or (kind := _KINDS.get(frozenset(values))) is None:
        raise ValueError(values)
    return typed(kind, values)


def received(child: str, data: bytes, tree: Tree) -> Forwarded:
    """Parse what a child has sent: its own progress, or that of a node below it.

    Raises:
        PayloadError: if the bytes are malformed, or the progress is that of another node.
    """
    progress = from_json(data)
    if not isinstance(progress, Forwarded):
        progress = Forwarded(child, progress)
    node, told = progress.node, progress.progress
    if not (tree.is_within(node, child) or (node == child and isinstance(told, Costs))):
        raise PayloadError(shortened(f"progress of {node!r}, which is not below it"))
    if isinstance(told, Costs) and told.costs.keys() - {node, *tree.clusters.get(node, ())}:
        raise PayloadError("the costs of other nodes")
    return progress
