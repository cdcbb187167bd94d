"""The LinkGrid for Flower apps, at the cloud and at edges."""

from __future__ import annotations

import threading
import uuid
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import count
from typing import Any

from flwr.app import Message

from hierfl.deploy.flower_app.journal import ReplyJournal, serialize_replies
from hierfl.deploy.flower_app.rounds import AppRoundTracker
from hierfl.deploy.flower_app.sizes import compute_float32_payload
from hierfl.deploy.flower_app.strategy_calls import StrategyInterceptor
from hierfl.errors import RunFailed
from hierfl.flower import unchanged_arrays
from hierfl.flower.wire import get_error_reason, is_missing_model_reply, is_train_message
from hierfl.link.exchange import MessageExchange
from hierfl.link.flower_compat import set_message_id
from hierfl.link.link_grid import LinkGrid
from hierfl.link.traffic import TrafficDirection, TrafficLedger
from hierfl.membership.states import MemberStanding

MAX_SHOWN_ERRORS = 3
"""The maximum number of nodes whose errors are shown when a ServerApp fails."""


class FlowerAppGrid(LinkGrid):
    """A LinkGrid for Flower's strategies, whose `send_and_receive` is thread-safe.

    Flower's older ServerApps (`server_fn`) use a thread per node. All threads send their messages
    at once, and then collect the replies one after the other.

    `get_node_ids` includes disconnected children that are expected to return. A message to such a
    child is delivered when it reconnects, within the limits of the timeout and the quorum.

    Args:
        address: see `LinkGrid`.
        children: see `LinkGrid`.
        max_timeout: an upper limit for the callers' timeouts, in seconds; None: no limit.
        journal: saves all replies, and replays the replies that an earlier process has saved; None:
            no journal.
        options: see `LinkGrid`.

    Attributes:
        float32_ledger: counts what `ledger` would count if all numbers were float32.
        round_tracker: observes all messages and their replies, if set.
        strategy_interceptor: checks all messages before they are sent, if set.
        before_sending: called before each exchange whose replies are not in the journal.
    """

    def __init__(
        self,
        address: str,
        children: Sequence[str],
        max_timeout: float | None = None,
        journal: ReplyJournal | None = None,
        **options: Any,
    ) -> None:
        super().__init__(address, children, **options)
        self.float32_ledger = TrafficLedger()
        self._journal = journal
        self._known_node_ids: list[int] = []
        self.round_tracker: AppRoundTracker | None = None
        self.strategy_interceptor: StrategyInterceptor | None = None
        self.before_sending: Callable[[], None] = lambda: None
        self._max_timeout = max_timeout
        self._has_successful_reply = False
        self._first_error_reply: Message | None = None
        self._last_errors: list[Message] = []
        self._saved_ranks: dict[str, int] = {}  # message id -> position of its replayed reply
        self._send_lock = threading.Lock()
        self._collect_lock = threading.Lock()

    def get_node_ids(self) -> list[int]:
        """Return the node ids of the children that are connected or expected to reconnect.

        While the journal is being replayed, the ids are the ones that the earlier process saw.
        """
        saved = None if self._journal is None else self._journal.peek_node_ids()
        self._known_node_ids = self._list_expected_node_ids() if saved is None else saved
        return [*self._known_node_ids]

    def _list_expected_node_ids(self) -> list[int]:
        attached = set(super().get_node_ids())
        roster = self.roster
        return [
            node_id
            for node_id, name in self.names.items()
            if not roster[name].is_banned
            and (node_id in attached or roster[name].member.standing is MemberStanding.AWAITED)
        ]

    def start_exchange(
        self, messages: list[Message], timeout: float | None, *, pushed: bool = False
    ) -> MessageExchange:
        """Send messages, unless the journal has their replies; see `BaseGrid.start_exchange`.

        Collecting the replies raises RunFailed if all children were asked to train, and every reply
        is an error.
        """
        if self.strategy_interceptor is not None:
            self.strategy_interceptor.check_messages(messages)
        if self.round_tracker is not None:
            self.round_tracker.observe_messages(messages)
        journal = self._journal
        if journal is None or (pushed and not journal.has_pushes):
            return _LiveExchange(self, messages, timeout)
        digest = journal.start_hashing(messages)
        saved = journal.recall_replies(digest, messages)
        if saved is not None:
            if pushed:
                request_ids = (reply.metadata.reply_to_message_id for reply in saved)
                self._saved_ranks.update(zip(request_ids, count()))
            return _SavedExchange(self, messages, saved)
        save = partial(journal.save_replies, digest, nodes=self._known_node_ids)
        exchange = _LiveExchange(self, messages, timeout, save)
        # Hashing must be done before the ServerApp continues, since it may change the messages.
        digest.result()
        return exchange

    def pull_messages(self, *ids: Any, **named: Any) -> list[Message]:
        """See `BaseGrid`; replies from the journal come in the order in which they first arrived.

        A ServerApp that adds floats in this order then computes the same bits again.
        """
        replies = super().pull_messages(*ids, **named)
        ranks = self._saved_ranks
        return sorted(replies, key=lambda reply: ranks.pop(reply.metadata.reply_to_message_id, 0))

    def _record_errors(self, new_replies: Sequence[Message], all_errors: list[Message]) -> None:
        """Record replies before the ServerApp gets them, and the errors of their exchange."""
        self._last_errors = all_errors
        self._has_successful_reply |= any(not reply.has_error() for reply in new_replies)
        self._first_error_reply = self._first_error_reply or next(iter(all_errors), None)

    def _record_metrics(self, replies: Sequence[Message]) -> None:
        if self.round_tracker is not None:
            self.round_tracker.observe_replies(
                [(self.names[one.metadata.src_node_id], one) for one in replies]
            )

    def _count_float32_bytes(
        self, messages: Sequence[Message], direction: TrafficDirection
    ) -> None:
        """Add the float32 size of sent messages ("down") or replies ("up") to `float32_ledger`."""
        # Messages often share one content object, which is measured only once.
        sizes = {
            id(one.content): compute_float32_payload(one.content)
            for one in messages
            if one.has_content()
        }
        for one in messages:
            node = one.metadata.dst_node_id if direction == "down" else one.metadata.src_node_id
            size = sizes[id(one.content)] if one.has_content() else 0
            self.float32_ledger.add(self.names[node], direction, payload=size, message=size)

    def raise_if_all_failed(self) -> None:
        """Raise RunFailed if every reply so far was an error.

        Flower's older ServerApps do not fail in this case.
        """
        if self._first_error_reply is not None and not self._has_successful_reply:
            raise self._make_all_failed_error(self._first_error_reply)

    def describe_last_errors(self) -> list[str]:
        """Return a line for each of the first nodes that failed in the last exchange."""
        return [
            f"{self.names[one.metadata.src_node_id]} had failed: {get_error_reason(one)}"
            for one in self._last_errors[:MAX_SHOWN_ERRORS]
        ]

    def _make_all_failed_error(self, reply: Message) -> RunFailed:
        name = self.names[reply.metadata.src_node_id]
        return RunFailed(
            f"every node failed; {name} said: {get_error_reason(reply)}",
            "See the logs of the nodes.",
        )


class _LiveExchange:
    """An exchange with the children of a `FlowerAppGrid`, which is counted, checked and saved.

    Args:
        grid: sends the messages.
        messages: the messages.
        timeout: seconds after which a quorum ends the exchange, within the grid's own limit.
        save: writes the serialized replies to the journal at the end; None: they are not saved.
    """

    def __init__(
        self,
        grid: FlowerAppGrid,
        messages: list[Message],
        timeout: float | None,
        save: Callable[[list[bytes]], None] | None = None,
    ) -> None:
        self._grid = grid
        self._save = save
        self._serialized: list[bytes] = []
        self._errors: list[Message] = []
        self._num_requests = len(messages)
        self._asks_all_to_train = len(messages) >= len(grid.names) and all(
            map(is_train_message, messages)
        )
        grid.before_sending()
        if grid.round_tracker is not None:
            grid.round_tracker.drop_unreplayed_rounds()
        limits = [limit for limit in (timeout, grid._max_timeout) if limit is not None]
        with grid._send_lock:
            self._stream = grid.stream(messages, timeout=min(limits, default=None))
        grid._count_float32_bytes(messages, "down")
        # Replies omit the arrays that have not changed; `collect` restores them from here.
        self._sent_arrays = {
            message.metadata.message_id: unchanged_arrays.copy_request_arrays(message)
            for message in messages
        }

    @property
    def is_over(self) -> bool:
        return self._stream.is_over

    @property
    def needed_nodes(self) -> Collection[int]:
        return self._stream.needed_nodes

    def collect(self, *, wait: bool) -> list[Message]:
        grid = self._grid
        with grid._collect_lock:
            replies = self._stream.collect(wait=wait)
        if not (replies or self.is_over):
            return []
        grid._count_float32_bytes(replies, "up")
        for reply in replies:
            unchanged_arrays.restore_unchanged_arrays(
                reply, self._sent_arrays.pop(reply.metadata.reply_to_message_id)
            )
        self._errors += [reply for reply in replies if reply.has_error()]
        grid._record_errors(replies, self._errors)
        self._check_some_node_trained()
        # Serialized now, because the ServerApp may modify the replies once it has them.
        if self._save is not None:
            self._serialized += serialize_replies(replies)
            if self.is_over:
                self._save(self._serialized)
        grid._record_metrics(replies)
        return replies

    def _check_some_node_trained(self) -> None:
        """Raise RunFailed if all nodes failed: Flower's strategies go on with the old model."""
        # A node that lacks the model has not failed, since `OneBit` sends the whole model next.
        failures = [reply for reply in self._errors if not is_missing_model_reply(reply)]
        if self._asks_all_to_train and len(failures) == self._num_requests:
            raise self._grid._make_all_failed_error(
                min(failures, key=lambda reply: reply.metadata.src_node_id)
            )


class _SavedExchange:
    """An exchange whose replies come from the journal, so that nothing is sent.

    Args:
        grid: records the replies.
        messages: the messages; they get the ids to which the saved replies refer.
        replies: the saved replies.
    """

    needed_nodes: Collection[int] = ()

    def __init__(
        self, grid: FlowerAppGrid, messages: list[Message], replies: list[Message]
    ) -> None:
        self._grid = grid
        self._replies = replies
        self.is_over = False
        saved_ids: dict[int, deque[str]] = defaultdict(deque)
        for reply in replies:
            saved_ids[reply.metadata.src_node_id].append(reply.metadata.reply_to_message_id)
        for message in messages:
            ids = saved_ids[message.metadata.dst_node_id]
            set_message_id(message, ids.popleft() if ids else uuid.uuid4().hex)

    def collect(self, *, wait: bool) -> list[Message]:
        if self.is_over:
            return []
        self.is_over = True
        self._grid._record_errors(
            self._replies, [reply for reply in self._replies if reply.has_error()]
        )
        self._grid._record_metrics(self._replies)
        return self._replies
