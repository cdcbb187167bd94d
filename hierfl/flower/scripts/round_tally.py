"""Counts what the clients of an edge do in one round of the server."""

from __future__ import annotations

import time
from collections import Counter

from flwr.app import Message

from hierfl.flower.wire import is_missing_model_reply
from hierfl.units import format_latency, join_names

ROUND_VERBS = {"train": "trained", "evaluate": "evaluated"}
"""By message type, what a client has done. Messages of other types belong to no round."""


class RoundTally:
    """The replies of one round.

    Args:
        request: the round's first message.
        previous: the round before it, if any.
    """

    def __init__(self, request: Message, previous: RoundTally | None) -> None:
        self._group: str = request.metadata.group_id
        # A user's `Server` need not name its rounds, and rounds without training share a name.
        is_named = self._group.isdecimal() and not (previous and previous._group == self._group)
        following = previous._number + 1 if previous else 1
        self._number: int = int(self._group) if is_named else following
        self._has_failed: dict[tuple[int, str], bool] = {}  # by node id and message type
        self._began_at = self._ended_at = time.monotonic()

    def includes(self, request: Message) -> bool:
        """Return whether a message is of this round, in which a client does each task once."""
        metadata = request.metadata
        task = metadata.dst_node_id, metadata.message_type
        return metadata.group_id == self._group and task not in self._has_failed

    def add_reply(self, reply: Message) -> None:
        """Count a reply, unless the compression will repeat its request."""
        metadata = reply.metadata
        if metadata.group_id == self._group and not is_missing_model_reply(reply):
            self._has_failed[metadata.src_node_id, metadata.message_type] = reply.has_error()
            self._ended_at = time.monotonic()

    def describe(self) -> str:
        """Return a line such as "round 3: 2 trained, 2 evaluated in 1.2 s"."""
        outcomes = self._has_failed.items()
        counts = Counter(kind for (_, kind), has_failed in outcomes if not has_failed)
        parts = [f"{counts[kind]} {verb}" for kind, verb in ROUND_VERBS.items() if counts[kind]]
        if failed := sorted({f"client-{node}" for (node, _), has_failed in outcomes if has_failed}):
            parts.append(f"{len(failed)} failed ({join_names(failed, 3)})")
        if not parts:
            return f"round {self._number}: no reply"
        seconds = format_latency(self._ended_at - self._began_at)
        return f"round {self._number}: {', '.join(parts)} in {seconds}"
