"""What a parent knows of the time and the bytes that the nodes below it have used, for nodes.csv.

The parent times each request until its reply arrives, and the reply says for how long the child has
held the request. The difference is the transfer. Each duration is measured on one machine, so no
clocks need to agree.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from hierfl.link import link_pb2 as pb
from hierfl.link.network_meter import MAX_COUNT, ConnectionMeter
from hierfl.link.vote_counts import VoteCounts

MAX_ENTRIES = 100_000
"""The most nodes that a ledger holds; an edge could report any number of names."""

MAX_NAME_CHARS = 128
MAX_USAGE_BYTES = 128
MAX_SECONDS = 1e9

_COUNT_FIELDS = ("bytes_up", "bytes_down", "vote_steps", "vote_bytes", "vote_wait_us")


class WorkClock:
    """Counts the seconds in which a node has work, and waits for no child. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._jobs = 0
        self._waits = set[object]()
        self._changed_at = time.monotonic()
        self._seconds = 0.0

    @contextmanager
    def count_work(self) -> Iterator[None]:
        """Let the clock run during the block; the blocks of several threads may overlap."""
        self.add_jobs(1)
        try:
            yield
        finally:
            self.add_jobs(-1)

    def set_waiting(self, waiter: object, is_waiting: bool) -> None:
        """Stop the clock for as long as `waiter`, or any other, waits for children."""
        with self._lock:
            self._advance()
            if is_waiting:
                self._waits.add(waiter)
            else:
                self._waits.discard(waiter)

    def take_seconds(self) -> float:
        """Return the seconds since the last call."""
        with self._lock:
            self._advance()
            seconds = max(self._seconds, 0.0)
            self._seconds = 0.0
            return seconds

    def add_seconds(self, seconds: float) -> None:
        """Count work done while the clock stood still; if negative, a wait while it ran."""
        with self._lock:
            self._seconds += seconds

    def add_jobs(self, count: int) -> None:
        """Change the number of jobs; the clock runs only while there is one."""
        with self._lock:
            self._advance()
            self._jobs += count

    def _advance(self) -> None:
        now = time.monotonic()
        if self._jobs and not self._waits:
            self._seconds += now - self._changed_at
        self._changed_at = now


class UsageLedger:
    """Sums what each node below a parent has used, until the sums are taken. Thread-safe.

    Attributes:
        clock: counts the parent's own work.
        is_open: whether the parent asks its children for their usage, and records it.
    """

    def __init__(self) -> None:
        self.clock = WorkClock()
        self.is_open = False
        self._lock = threading.Lock()
        self._entries: dict[tuple[str, str], pb.NodeUsage] = {}  # by node and parent
        self._connections: dict[str, ConnectionMeter] = {}  # of the children that have an entry
        self._readings: dict[str, pb.Usage] = {}  # each child's latest, without any seconds
        self._last_exchanges: dict[str, tuple[float, float]] = {}  # times of request and reply
        self._seen_below: dict[str, set[int]] = {}  # hashes of entries, since each child's reply
        self._name_child: Callable[[str], str] = str
        self._may_report: Callable[[str, str, str], bool] = lambda child, node, parent: False

    def open(
        self, may_report: Callable[[str, str, str], bool], name_child: Callable[[str], str] = str
    ) -> None:
        """Begin to record; call this before the children are admitted.

        Args:
            may_report: gets a child, a node and that node's parent; returns whether the child may
                report the node's usage.
            name_child: returns the name that users know, for a name in the roster.
        """
        self._may_report = may_report
        self._name_child = name_child
        self.is_open = True

    def record_reply(
        self, child: str, connection: ConnectionMeter | None, seconds: float, usage: pb.Usage | None
    ) -> None:
        """Add a child's reply.

        Args:
            child: the child's name in the roster.
            connection: the connection of the reply.
            seconds: the time from sending the request until now.
            usage: what the reply says of the child's work; None: nothing.
        """
        name = self._name_child(child)
        with self._lock:
            self._seen_below.pop(child, None)
            seconds = self._subtract_queueing(child, seconds)
            entry = self._find_entry(name, "")
            if connection is not None:
                self._connections[name] = connection
            if usage is None or not _is_valid(usage):
                entry.unexplained_s += seconds
                return
            held_s = usage.held_s if usage.HasField("held_s") else usage.compute_s
            entry.transfer_s += max(seconds - held_s, 0.0)
            if usage.memory:
                self._readings[child] = _copy_readings(usage)
            elif not entry.usage.memory and child in self._readings:  # ballots carry none
                _add_usage(entry.usage, self._readings[child])
            _add_usage(entry.usage, usage)

    def record_votes(self, child: str, votes: VoteCounts) -> None:
        """Add the votes that a child has cast while it worked on a reply."""
        name = self._name_child(child)
        with self._lock:
            entry = self._find_entry(name, "")
            entry.vote_steps += votes.steps
            entry.vote_bytes += votes.bytes_up + votes.bytes_down
            entry.vote_wait_us += votes.wait_us

    def record_nodes_below(self, child: str, nodes: Iterable[pb.NodeUsage]) -> None:
        """Add what an edge or a region has taken from its own ledger, without invalid entries.

        If a stream breaks before the reply that follows, the child sends the same entries again.
        The repeated entries count once.
        """
        sender = self._name_child(child)
        for node in nodes:
            parent = node.parent or sender
            if not (_is_valid_entry(node) and self._may_report(child, node.name, parent)):
                continue
            with self._lock:
                seen = self._seen_below.setdefault(child, set())
                if max(len(self._entries), len(seen)) >= MAX_ENTRIES:
                    return
                digest = hash(node.SerializeToString())
                if digest in seen:
                    continue
                seen.add(digest)
                entry = self._find_entry(node.name, parent)
                entry.transfer_s += node.transfer_s
                entry.unexplained_s += node.unexplained_s
                for key in _COUNT_FIELDS:
                    setattr(entry, key, min(getattr(entry, key) + getattr(node, key), MAX_COUNT))
                entry.shares_connection |= node.shares_connection
                if node.HasField("usage"):
                    _add_usage(entry.usage, node.usage)

    def take_entries(self) -> list[pb.NodeUsage]:
        """Return the sums of the nodes that have replied since the last call."""
        with self._lock:
            entries = self._entries
            connections = self._connections
            self._entries = {}
            self._connections = {}
        sharers = Counter(connections.values())
        counts = {connection: connection.take_bytes() for connection in sharers}
        for name, connection in connections.items():
            entry = entries[name, ""]
            up, down = counts[connection]
            entry.bytes_up = up // sharers[connection]
            entry.bytes_down = down // sharers[connection]
            entry.shares_connection = connection.is_shared
        return [*entries.values()]

    def _subtract_queueing(self, child: str, seconds: float) -> float:
        """Return the seconds of a request without those that an earlier request has counted.

        A device that is late for a step reads the next message only after it has voted. The device
        cannot know for how long the message has waited, so that time would look like transfer.
        """
        now = time.monotonic()
        sent_at = now - seconds
        last_sent_at, last_replied_at = self._last_exchanges.get(child, (now, now))
        self._last_exchanges[child] = sent_at, now
        return now - last_replied_at if last_sent_at < sent_at < last_replied_at else seconds

    def _find_entry(self, name: str, parent: str) -> pb.NodeUsage:
        entry = self._entries.get((name, parent))
        if entry is None:
            entry = self._entries[name, parent] = pb.NodeUsage(name=name, parent=parent)
        return entry


def _is_valid(usage: pb.Usage) -> bool:
    return (
        0 <= usage.compute_s < MAX_SECONDS
        and 0 <= usage.held_s < MAX_SECONDS
        and 0 <= usage.cpu_s < MAX_SECONDS
        and usage.ByteSize() <= MAX_USAGE_BYTES
    )


def _is_valid_entry(node: pb.NodeUsage) -> bool:
    return (
        max(len(node.name), len(node.parent)) <= MAX_NAME_CHARS
        and f"{node.name}{node.parent}".isprintable()
        and 0 <= node.transfer_s < MAX_SECONDS
        and 0 <= node.unexplained_s < MAX_SECONDS
        and _is_valid(node.usage)
    )


def _copy_readings(usage: pb.Usage) -> pb.Usage:
    readings = pb.Usage()
    readings.CopyFrom(usage)
    readings.compute_s = 0.0
    readings.cpu_s = 0.0
    return readings


def _add_usage(total: pb.Usage, usage: pb.Usage) -> None:
    """Add the seconds of `usage` to `total`; its readings of sensors replace the earlier ones."""
    compute_s = total.compute_s + usage.compute_s
    cpu_s = total.cpu_s + usage.cpu_s
    total.MergeFrom(usage)
    total.DiscardUnknownFields()
    total.ClearField("held_s")
    total.compute_s = compute_s
    total.cpu_s = cpu_s
