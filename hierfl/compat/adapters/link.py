"""What `hierfl.link` offered in earlier releases."""

from __future__ import annotations

from collections.abc import Iterator

from flwr.app import Message


def set_sender(message: Message, node_id: int) -> None:
    """Set the id of a message's sender, for which Flower has no public setter."""
    message.metadata.__dict__["_src_node_id"] = node_id


def find_slow_payloads(config: object, traffic: object) -> Iterator[tuple[object, str, float]]:
    """Yield the payloads that are too slow for `quorum.heartbeat`: none, whatever their size."""
    yield from ()
