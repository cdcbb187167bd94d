"""A stand-in for Flower 1.43 and later, whose `Strategy.start` pushes messages and polls replies.

The behaviour follows Flower's changelog and its tests of `strategy_utils.send_and_receive`.
"""

import time
from functools import wraps
from inspect import signature, unwrap

from flwr.app import Error, Message
from flwr.common.constant import ErrorCode

POLL_INTERVAL_S = 0.5


def push_and_poll(grid, messages, timeout=None, sleep=lambda: time.sleep(POLL_INTERVAL_S)):
    """Send messages, and return the replies in the order in which they were pulled.

    A node that the grid does not list gets an error reply. `sleep` is called between two pulls.
    """
    messages = list(messages)
    unanswered = dict(zip(grid.push_messages(messages), messages, strict=True))
    deadline = float("inf") if timeout is None else time.monotonic() + timeout
    replies = []
    while unanswered and time.monotonic() < deadline:
        for reply in grid.pull_messages(list(unanswered)):
            del unanswered[reply.metadata.reply_to_message_id]
            replies.append(reply)
        listed = set(grid.get_node_ids()) if unanswered else set()
        for message_id, message in list(unanswered.items()):
            if message.metadata.dst_node_id not in listed:
                del unanswered[message_id]
                error = Error(ErrorCode.NODE_UNAVAILABLE, "the node is not listed")
                replies.append(Message(error, reply_to=message))
        if unanswered:
            sleep()
    return replies


class PollingGrid:
    """Stands between Flower's loop and its grid, and turns `send_and_receive` into polling."""

    sleeps = 0
    """How often any loop has slept."""

    def __init__(self, grid):
        self.grid = grid

    def __getattr__(self, name):
        return getattr(self.grid, name)

    def send_and_receive(self, messages, *, timeout=None):
        return push_and_poll(self.grid, messages, timeout, self._sleep)

    @staticmethod
    def _sleep():
        PollingGrid.sleeps += 1
        time.sleep(POLL_INTERVAL_S)


class LoopStrategy:
    """Stands between Flower's loop and its strategy, which must not see the `PollingGrid`."""

    def __init__(self, strategy):
        self.strategy = strategy

    @property
    def __class__(self):
        return self.strategy.__class__

    def __getattr__(self, name):
        method = getattr(self.strategy, name)
        if not name.startswith("configure_"):
            return method
        return lambda number, arrays, config, grid: method(number, arrays, config, grid.grid)


def make_polling_start(start):
    """Return a version of the installed Flower's `Strategy.start` that polls."""
    start = unwrap(start)  # without hierfl's wrapper

    @wraps(start)
    def polling_start(*args, **kwargs):
        call = signature(start).bind(*args, **kwargs)
        call.arguments["self"] = LoopStrategy(call.arguments["self"])
        call.arguments["grid"] = PollingGrid(call.arguments["grid"])
        return start(*call.args, **call.kwargs)

    return polling_start
