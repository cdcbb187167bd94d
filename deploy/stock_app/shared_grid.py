"""The LinkGrid for Flower apps, at the cloud and at edges."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Sequence
from typing import Any

from flwr.app import Array, Message

from hierfl.deploy.stock_app.journal import ReplyJournal
from hierfl.deploy.stock_app.rounds import Rounds
from hierfl.deploy.stock_app.sizes import as_float32
from hierfl.deploy.stock_app.strategy_calls import StrategyCalls
from hierfl.errors import RunFailed
from hierfl.flower import unchanged
from hierfl.flower.wire import is_train, lacks_model, reason
from hierfl.link.link_grid import LinkGrid
from hierfl.link.traffic import Direction, Ledger

SAID = 3
"""The most nodes whose errors are shown."""


class SharedGrid(LinkGrid):
    """A LinkGrid for Flower's strategies, whose `send_and_receive` is thread-safe.

    Flower's older ServerApps (`server_fn`) use a thread per node. All threads send their messages
    at once, and then collect the replies one after the other.

    `get_node_ids` includes disconnected children that are expected to return. A message to such a
    child is delivered when it reconnects, within the limits of the timeout and the quorum.

    Args:
        address: see `LinkGrid`.
        children: see `LinkGrid`.
        longest: an upper limit for the callers' timeouts, s; None: no limit.
        journal: saves all replies, and returns those of an earlier process; None: no journal.
        options: see `LinkGrid`.

    Attributes:
        full: counts what `ledger` would count if all numbers were float32.
        rounds: sees all messages and their replies; None: nobody does.
        calls: sees all messages, likewise.
    """

    def __init__(
        self,
        address: str,
        children: Sequence[str],
        longest: float | None = None,
        journal: ReplyJournal | None = None,
        **options: Any,
    ) -> None:
        super().__init__(address, children, **options)
        self.full = Ledger()
        self._journal = journal
        self._known: list[int] = []
        self.rounds: Rounds | None = None
        self.calls: StrategyCalls | None = None
        self._longest = longest
        self._was_answered = False
        self._failed: Message | None = None
        self._last_errors: list[Message] = []
        self._pushed: dict[str, dict[str, Array]] = {}  # by message id, until its reply is pulled
        self._asking = threading.Lock()
        self._collecting = threading.Lock()

    def get_node_ids(self) -> list[int]:
        """Return the node ids of the children that are connected or expected to reconnect.

        As long as the journal has replies, they are those of the earlier process.
        """
        saved = None if self._journal is None else self._journal.nodes()
        self._known = self._present() if saved is None else saved
        return [*self._known]

    def _present(self) -> list[int]:
        attached, roster = {*super().get_node_ids()}, self.roster
        return [
            node_id
            for node_id, name in self.names.items()
            if not roster[name].is_banned and (node_id in attached or roster[name].is_awaited)
        ]

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> list[Message]:
        """Send messages and return the replies, in the children's order.

        Raises:
            RunFailed: if all children were asked to train, and every reply is an error.
        """
        messages, journal = list(messages), self._journal
        self._ask(messages)
        if journal is None:
            replies = self._exchange_all(messages, timeout)
        elif (saved := journal.recall(asked := journal.hash(messages))) is not None:
            replies = saved
        else:
            replies = self._exchange_all(messages, timeout)
            journal.keep(asked, replies, self._known)
        self._receive(replies)
        return replies

    def _ask(self, messages: Sequence[Message]) -> None:
        """Look at messages before they are sent."""
        if self.calls is not None:
            self.calls.ask(messages)
        if self.rounds is not None:
            self.rounds.ask(messages)

    def _receive(self, replies: Sequence[Message]) -> None:
        """Look at the replies."""
        self._note(replies)
        if self.rounds is not None:
            self.rounds.receive([(self.names[one.metadata.src_node_id], one) for one in replies])

    def _count(self, messages: Sequence[Message], way: Direction) -> None:
        """Count messages that are sent, or replies."""
        sizes = {id(one.content): as_float32(one.content) for one in messages if one.has_content()}
        for one in messages:
            node = one.metadata.dst_node_id if way == "down" else one.metadata.src_node_id
            size = sizes[id(one.content)] if one.has_content() else 0
            self.full.add(self.names[node], way, payload=size, message=size)

    def _exchange_all(self, messages: list[Message], timeout: float | None) -> list[Message]:
        if self.rounds is not None:
            self.rounds.leave_journal()
        limits = [limit for limit in (timeout, self._longest) if limit is not None]
        with self._asking:
            stream = self.stream(messages, timeout=min(limits, default=None))
        self._count(messages, "down")
        with self._collecting, stream:
            replies = list(stream)
        self._count(replies, "up")
        asked = {one.metadata.message_id: one for one in messages}
        for reply in replies:
            sent = unchanged.arrays_of(asked[reply.metadata.reply_to_message_id])
            unchanged.put_back(reply, sent)
        # Flower's strategies would go on with the old model. `OneBit` sends one that is lacking.
        failed = sum(reply.has_error() and not lacks_model(reply) for reply in replies)
        if failed == len(messages) >= len(self.names) and all(map(is_train, messages)):
            self._note(replies)  # the ServerApp may catch the error
            raise self._ruin(replies[0])
        return sorted(replies, key=lambda reply: reply.metadata.src_node_id)

    def refuse_ruin(self) -> None:
        """Raise RunFailed if every reply so far was an error.

        Flower's older ServerApps do not fail in this case.
        """
        if self._failed is not None and not self._was_answered:
            raise self._ruin(self._failed)

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        messages = list(messages)
        self._ask(messages)
        if self.rounds is not None:
            self.rounds.leave_journal()
        ids = super().push_messages(messages)
        self._count(messages, "down")
        self._pushed |= {one.metadata.message_id: unchanged.arrays_of(one) for one in messages}
        return ids

    def pull_messages(self, *ids: Any, **named: Any) -> list[Message]:
        replies = super().pull_messages(*ids, **named)
        if replies:
            self._count(replies, "up")
            for reply in replies:
                unchanged.put_back(reply, self._pushed.pop(reply.metadata.reply_to_message_id, {}))
            self._receive(replies)
        return replies

    def last_errors(self) -> list[str]:
        """Return a line for each of the first nodes that failed in the last exchange."""
        return [
            f"{self.names[one.metadata.src_node_id]} had failed: {reason(one)}"
            for one in self._last_errors[:SAID]
        ]

    def _note(self, replies: Sequence[Message]) -> None:
        self._last_errors = [reply for reply in replies if reply.has_error()]
        self._was_answered |= len(self._last_errors) < len(replies)
        self._failed = self._failed or next(iter(self._last_errors), None)

    def _ruin(self, reply: Message) -> RunFailed:
        name = self.names[reply.metadata.src_node_id]
        return RunFailed(
            f"every node failed; {name} said: {reason(reply)}",
            "See the logs of the nodes.",
        )
