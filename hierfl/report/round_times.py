"""Arranges the rows of nodes.csv by round and node, and chooses the rounds that a report draws."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from hierfl.runs.node_table import TRAIN_PHASE, NodeRow

LONG_ROUND_RATIO = 1.5
"""The longest round is drawn too if it takes more than this multiple of the median round."""


@dataclass(frozen=True, eq=False)
class NodeTimes:
    """The times of one node in one round, in seconds. An unknown time counts as 0.

    Attributes:
        rows: the node's row of each phase in which it took part; at least one.
    """

    rows: Sequence[NodeRow]

    @property
    def name(self) -> str:
        """The node's name."""
        return self.rows[0].node

    @property
    def parent(self) -> str:
        """The name of the node's parent; "" for the cloud."""
        return self.rows[0].parent

    @property
    def is_device(self) -> bool:
        """Whether the node is a device."""
        return self.rows[0].role == "device"

    @property
    def compute_s(self) -> float:
        """The time of computing in all phases."""
        return sum(clamp_seconds(row.compute_s) for row in self.rows)

    @property
    def transfer_s(self) -> float:
        """The time of transfer in all phases."""
        return sum(clamp_seconds(row.transfer_s) for row in self.rows)

    @property
    def busy_s(self) -> float:
        """The time in which the node did not wait for other nodes."""
        return self.compute_s + self.transfer_s

    @property
    def is_known(self) -> bool:
        """Whether the node has any time of computing or transfer."""
        return any(row.compute_s is not None or row.transfer_s is not None for row in self.rows)

    @property
    def has_only_response_time(self) -> bool:
        """Whether `compute_s` includes the transfer, because the node did not report its time."""
        return any(map(is_response_time, self.rows))

    @property
    def is_estimate(self) -> bool:
        """Whether the division of the time into computing and transfer is an estimate."""
        return any({"compute_s", "transfer_s"} & {*row.estimated} for row in self.rows)


class RoundTimes:
    """The times of all nodes in one round.

    Args:
        rows: the round's rows; at least one.

    Attributes:
        number: the round.
        nodes: the nodes; a device that has changed its edge between two phases is there twice.
        phase_seconds: the length of each phase, the training first. A late node can exceed it.
        seconds: the length of all phases.
    """

    def __init__(self, rows: Sequence[NodeRow]) -> None:
        self.number = rows[0].round
        by_phase = defaultdict[str, list[NodeRow]](list)
        by_node = defaultdict[tuple[str, str], list[NodeRow]](list)
        for row in sorted(rows, key=lambda row: row.phase != TRAIN_PHASE):
            by_node[row.node, row.parent].append(row)
            by_phase[row.phase].append(row)
        self.phase_seconds = {name: _measure_phase(own) for name, own in by_phase.items()}
        self.nodes = [NodeTimes(own) for own in by_node.values()]
        self.seconds = sum(self.phase_seconds.values())

    def list_devices(self) -> list[NodeTimes]:
        """Return the devices whose time is known, the slowest first."""
        devices = (node for node in self.nodes if node.is_device and node.is_known)
        return sorted(devices, key=lambda node: -node.busy_s)


def _measure_phase(rows: Sequence[NodeRow]) -> float:
    """Return a phase's seconds, from the nodes that have waited in it, and so were not late."""
    punctual = [row for row in rows if clamp_seconds(row.wait_s)] or rows
    return max(
        sum(map(clamp_seconds, (row.compute_s, row.transfer_s, row.wait_s))) for row in punctual
    )


def clamp_seconds(seconds: float | None) -> float:
    """Return a time of a row; 0 if it is unknown or negative."""
    return max(seconds or 0.0, 0.0)


def is_response_time(row: NodeRow) -> bool:
    """Return whether a row's `compute_s` is the whole response time, as the parent has seen it."""
    return "compute_s" in row.estimated and row.transfer_s is None


def group_rounds(rows: Iterable[NodeRow]) -> list[RoundTimes]:
    """Return the rounds in which any time is known, in order."""
    by_round = defaultdict[int, list[NodeRow]](list)
    for row in rows:
        by_round[row.round].append(row)
    rounds = (RoundTimes(by_round[number]) for number in sorted(by_round))
    return [times for times in rounds if times.seconds > 0]


def choose_rounds(rounds: Sequence[RoundTimes]) -> tuple[RoundTimes, RoundTimes]:
    """Return the round of median length and the longest one, of at least one round.

    The first round includes the nodes' warm-up, so it is chosen only if there is no other. The
    last evaluation also waits for late nodes to finish, so it cannot make a round the longest.
    """
    trained = [times for times in rounds if TRAIN_PHASE in times.phase_seconds] or rounds
    by_length = sorted(trained[1:] or trained, key=lambda times: times.seconds)
    typical = by_length[(len(by_length) - 1) // 2]
    last = rounds[-1]
    has_long_training = (
        last.phase_seconds.get(TRAIN_PHASE, 0.0) > LONG_ROUND_RATIO * typical.seconds
    )
    candidates = [times for times in by_length if times is not last or has_long_training]
    return typical, candidates[-1] if candidates else typical
