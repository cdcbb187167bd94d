"""The warnings about a user's model that devices send up the tree with their reply to a base."""

from __future__ import annotations

from collections.abc import Iterable

from hierfl.errors import sanitize_peer_message
from hierfl.protocol.messages import BaseAck

MAX_MODEL_WARNINGS = 10

OWN_LOOP_HINT = "`hierfl flower run --vote` keeps your own loop"

PRIVATE_MODEL_WARNING = (
    "your code has state that nodes do not share, and that differential privacy does not cover; "
    f"the devices' logs name it. {OWN_LOOP_HINT}"
)


def merge_model_warnings(acks: Iterable[BaseAck]) -> list[str]:
    """Return the children's different warnings, which are safe to print."""
    lines = dict.fromkeys(line for ack in acks for line in ack.warnings[:MAX_MODEL_WARNINGS])
    return [*map(sanitize_peer_message, [*lines][:MAX_MODEL_WARNINGS])]
