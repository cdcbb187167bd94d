"""An edge's end of the session of its parent's `MessageDispatcher`.

A slow client must not hold up the other clients of its edge. So the edge answers each bundle of a
session at once, without waiting for any client. Between two bundles, a thread collects the clients'
replies, and pushes them to the parent. `dispatcher` describes the protocol.
"""

from __future__ import annotations

import json
import math
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from flwr.app import Message, RecordDict

from hierfl.errors import RunFailed
from hierfl.flower.classic.dispatcher import (
    SERIAL_OPTION,
    SESSION_OPTION,
    MessageDispatcher,
)
from hierfl.flower.classic.held_arrays import HeldArrays
from hierfl.flower.edges import bundle
from hierfl.link.loop import CallInbox

TIMEOUT_POLL_S = 0.05


def is_session_bundle(request: Message) -> bool:
    """Return whether a bundle is to be answered by a `SessionRelay`."""
    return SESSION_OPTION in request.content[bundle.BUNDLE_KEY]


class SessionRelay:
    """Passes the messages of bundles on, and sends their replies up between the bundles.

    Args:
        dispatcher: reaches the edge's clients.
        inbox: the inbox of the dispatcher's link.
        push: sends a bundle of replies to the parent; any thread may call this function.
    """

    def __init__(
        self,
        dispatcher: MessageDispatcher,
        inbox: CallInbox,
        push: Callable[[RecordDict], None],
    ) -> None:
        self._dispatcher = dispatcher
        self._inbox = inbox
        self._push = push
        self._session = ""
        self._serial = 0  # of the last bundle
        self._arrays = HeldArrays()
        self._numbers: dict[str, int] = {}  # of the unanswered messages, by their ids
        self._replies: dict[int, Message] = {}
        self._unconfirmed: dict[int, Message] = {}  # pushed, and lost if the stream breaks
        self._collector: threading.Thread | None = None
        self._is_collecting = False

    @contextmanager
    def borrow_grid(self) -> Iterator[None]:
        """Let the calling thread use the grid, which only one thread at a time may do."""
        self.close()
        try:
            yield
        finally:
            if self._replies or self._dispatcher.is_busy:
                self._is_collecting = True
                self._collector = threading.Thread(target=self._collect, name="relay", daemon=True)
                self._collector.start()

    def close(self) -> None:
        """Stop collecting replies."""
        if self._collector is not None:
            self._is_collecting = False
            self._inbox.call(lambda: None)  # wakes the thread
            self._collector.join()
            self._collector = None

    def answer_bundle(self, request: Message) -> Message:
        """Within `borrow_grid`, send a bundle's messages, and return the answer to it."""
        options: Any = request.content[bundle.BUNDLE_KEY]
        if options[SESSION_OPTION] != self._session:  # the parent has given up the last one
            self._session = options[SESSION_OPTION]
            self._arrays = HeldArrays()
            self._numbers.clear()
            self._replies.clear()
            self._unconfirmed.clear()
            self._serial = 0
        if options[SERIAL_OPTION] > self._serial:  # a new stream repeats the unanswered bundles
            self._serial = options[SERIAL_OPTION]
            for number in json.loads(options["received"]):
                self._unconfirmed.pop(number, None)
            if options.get("repeat"):
                self._replies |= self._unconfirmed
            self._dispatch_bundle(request, options)
        return Message(self._pack_replies({}), reply_to=request)

    def _dispatch_bundle(self, request: Message, options: Any) -> None:
        self._arrays.restore_held_arrays(request.content)
        messages = bundle.unpack_requests(request.content)
        self._dispatcher.push(messages, options.get("timeout", math.inf))
        for number, message in enumerate(messages, options["first"]):
            self._numbers[message.metadata.message_id] = number
        for node_id, error in json.loads(options.get("dismiss", "{}")).items():
            self._dispatcher.dismiss(int(node_id), error)

    def _pack_replies(self, replies: dict[int, Message]) -> RecordDict:
        content = bundle.pack_replies(replies)
        content.config_records[bundle.BUNDLE_KEY][SESSION_OPTION] = self._session
        return content

    def _pull_replies(self) -> None:
        for reply in self._dispatcher.pull():
            if (number := self._numbers.pop(reply.metadata.reply_to_message_id, None)) is not None:
                self._replies[number] = reply

    def _collect(self) -> None:
        with suppress(RunFailed):  # the link was aborted, since the run is over
            while True:
                self._pull_replies()
                if self._replies:
                    self._push(self._pack_replies(self._replies))
                    self._unconfirmed |= self._replies
                    self._replies = {}
                if not self._is_collecting:  # pulling may have taken the call that wakes us
                    return
                self._inbox.run_one(self._inbox.now() + TIMEOUT_POLL_S)
