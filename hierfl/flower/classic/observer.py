"""The events of an open grid, for the log of an edge."""

from __future__ import annotations

from collections.abc import Sequence

from flwr.app import Message

from hierfl.link.roster import ChildRecord


class GridObserver:
    """Ignores all events; a subclass overrides what it needs. Any thread may call a method."""

    def note_child(self, child: ChildRecord) -> None:
        """Note a new stream of a client or an edge."""

    def note_clients_below(self, edge: ChildRecord, node_ids: Sequence[int]) -> None:
        """Note all clients that can be asked through an edge."""

    def note_requests(self, messages: Sequence[Message]) -> None:
        """Note messages to clients; each will have one reply, which may be an error."""

    def note_replies(self, replies: Sequence[Message]) -> None:
        """Note replies of clients."""

    def note_plain_message(self, node_id: int, way: int, size: int) -> None:
        """Note the bytes of a client's message, `UP` to an unchanged server or `DOWN` from it."""
