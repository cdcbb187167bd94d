"""Keeps the nodes' errors at the cloud of a Flower app, whose strategies ignore them."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

from flwr.app import Message

from hierfl.errors import RunFailed, TrainingFailed
from hierfl.flower.link.app_messages import is_train_message
from hierfl.flower.wire import get_error_reason, is_missing_model_reply
from hierfl.link.exchange import NO_REPLY_ERROR_CODE

MAX_SHOWN_ERRORS = 3
"""The maximum number of nodes whose errors are shown when a ServerApp fails."""


class NodeErrors:
    """Records the nodes' errors, and whether any node has answered or trained without an error.

    Args:
        get_sender: returns the name of the node that has sent a reply.

    Attributes:
        last_errors: the error replies of the latest exchange.
    """

    def __init__(self, get_sender: Callable[[Message], str]) -> None:
        self._get_sender = get_sender
        self._has_answer = False
        self._has_trained = False
        self._first_error: Message | None = None
        self._training_errors: dict[int, Message] = {}  # the first one of each node
        self.last_errors: list[Message] = []

    @property
    def has_only_errors(self) -> bool:
        """Whether there were replies, and all were errors."""
        return self._first_error is not None and not self._has_answer

    @property
    def has_only_failed_to_train(self) -> bool:
        """Whether nodes were asked to train, and all their replies were errors."""
        return bool(self._training_errors) and not self._has_trained

    def add_replies(self, replies: Sequence[Message], exchange_errors: list[Message]) -> None:
        """Record replies before the ServerApp gets them, and all errors of their exchange."""
        if replies:
            self.last_errors = exchange_errors
        for reply in replies:
            if not reply.has_error():
                self._has_answer = True
                self._has_trained |= is_train_message(reply)
            elif not is_missing_model_reply(reply):  # `OneBit` sends that node the whole model
                self._first_error = self._first_error or reply
                if is_train_message(reply):
                    self._training_errors.setdefault(reply.metadata.src_node_id, reply)

    def raise_if_none_can_train(self, node_ids: Collection[int]) -> None:
        """Raise RunFailed if each node has failed to train, and none has ever trained."""
        if self.has_only_failed_to_train and self._training_errors.keys() >= {*node_ids}:
            self.raise_if_all_failed()

    def raise_if_all_failed(self) -> None:
        """Raise RunFailed if every reply so far was an error, or every reply to a train message."""
        if self.has_only_failed_to_train:
            raise self.make_error(self._training_errors[min(self._training_errors)])
        if self._first_error is not None and not self._has_answer:
            raise self.make_error(self._first_error)

    def describe_last_errors(self) -> list[str]:
        """Return a line for each of the first nodes whose errors may have made a ServerApp fail."""
        errors = self.last_errors
        if self.has_only_failed_to_train:
            errors = [*self._training_errors.values()]
        return [
            f"{self._get_sender(reply)} had failed: {get_error_reason(reply)}"
            for reply in errors[:MAX_SHOWN_ERRORS]
        ]

    def make_error(self, reply: Message, problem: str = "every node failed") -> RunFailed:
        """Return the error that ends a run, and quotes a node's error reply."""
        name = self._get_sender(reply)
        error_class: type[RunFailed] = TrainingFailed
        if reply.error.code == NO_REPLY_ERROR_CODE:  # the nodes are absent, and may come back
            error_class = RunFailed
        return error_class(
            f"{problem}; {name} said: {get_error_reason(reply)}",
            f"See the logs of the nodes, such as {name}.log, for the place in your code.",
        )
