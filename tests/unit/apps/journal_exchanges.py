"""Sample exchanges of a ServerApp with two nodes, and their way into and out of a journal."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, RecordDict

from hierfl.apps.journal import ReplyJournal, serialize_replies
from hierfl.link.flower_compat import ensure_task_identity, make_error_reply

ARRAYS = ArrayRecord([np.arange(6, dtype=np.float32)])


def asked(number: int, order: int = 1) -> list[Message]:
    """What a strategy sends: one content for all nodes."""
    ensure_task_identity(1)
    content = RecordDict({"arrays": ARRAYS, "config": ConfigRecord({"server-round": number})})
    return [Message(content, node, "train") for node in (1, 2)][::order]


def answered(messages: list[Message]) -> list[Message]:
    first, second = messages
    return [Message(RecordDict({"arrays": ARRAYS}), reply_to=first), make_error_reply(second, "no")]


def keep(journal: ReplyJournal, number: int, nodes: Sequence[int] = (1, 2)) -> None:
    """Save the replies to `asked(number)`."""
    journal.save_replies(
        journal.start_hashing(asked(number)), serialize_replies(answered(asked(number))), nodes
    )


def recall(journal: ReplyJournal, number: int, order: int = 1) -> list[Message] | None:
    return journal.recall_replies(journal.start_hashing(asked(number, order)))
