"""Follows a training's rounds at the server, which sees only requests and replies."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from hierfl.flower.compression import payloads
from hierfl.flower.compression.arrays import compute_spread, read_floats, take_sample
from hierfl.flower.compression.reply_history import ArrayReply, ReplyHistory
from hierfl.flower.compression.versions import SentArray

MAX_HISTORIES = 4096
"""The most arrays of replies that are followed; a node chooses their names."""

MAX_IDLE_ROUNDS = 64
"""The history of an array is forgotten if no node has sent it for so many rounds."""


@dataclass
class _FollowedArray:
    history: ReplyHistory
    last_round: int


class TrainingRounds:
    """Has a `ReplyHistory` for each array of the replies.

    A round ends with a train request that has a new array, or goes to a node that has replied in
    it. So a round may be sent in several batches.

    Args:
        history_class: chooses the nodes' steps.

    Attributes:
        count: the number of rounds that have ended.
        max_steps: the limits of the present round, by `hash_place`.
    """

    def __init__(self, history_class: type[ReplyHistory] = ReplyHistory) -> None:
        self._history_class = history_class
        self.count = 0
        self.max_steps: dict[int, float] = {}
        self._arrays: dict[tuple[str, tuple[int, ...]], _FollowedArray] = {}
        self._versions: set[bytes] = set()
        self._replied_nodes: set[int] = set()
        self._request_noise: dict[str, float] = {}

    def add_requests(self, nodes: Collection[int], sent: Collection[tuple[str, SentArray]]) -> None:
        """Note a batch of train requests: its nodes, and its arrays with their places."""
        versions = {array.version for _, array in sent}
        if not (versions <= self._versions and self._replied_nodes.isdisjoint(nodes)):
            self._close_round(dict(sent))
        self._versions |= versions
        self._request_noise = {}
        for place, array in sent:
            if array.noise and (values := read_floats(array.original)) is not None:
                noise = array.noise / (compute_spread(take_sample(values)) or math.inf)
                self._request_noise[place] = max(noise, self._request_noise.get(place, 0.0))

    def add_reply(self, node: int, arrays: Mapping[str, ArrayReply]) -> None:
        """Note the arrays of a node's reply that could be rounded, by their places."""
        self._replied_nodes.add(node)
        for place, reply in arrays.items():
            key = place, reply.values.shape
            if key not in self._arrays and len(self._arrays) < MAX_HISTORIES:
                self._arrays[key] = _FollowedArray(self._history_class(), self.count)
            if followed := self._arrays.get(key):
                followed.history.add(reply)
                followed.last_round = self.count

    def estimate_noise(self) -> dict[str, float]:
        """End the round; return the noise in each place, relative to the spread of its values."""
        self._close_round({})
        noise = dict(self._request_noise)
        for (place, _), followed in self._arrays.items():
            if followed.last_round == self.count - 1:
                both = math.hypot(followed.history.noise, self._request_noise.get(place, 0.0))
                noise[place] = max(both, noise.get(place, 0.0))
        return noise

    def _close_round(self, next_model: Mapping[str, SentArray]) -> None:
        if not self._replied_nodes:
            return
        self.count += 1
        self._versions.clear()
        self._replied_nodes.clear()
        limits = {}
        for key, followed in list(self._arrays.items()):
            followed.history.close_round(next_model.get(key[0]))
            if followed.last_round < self.count - MAX_IDLE_ROUNDS:
                del self._arrays[key]
            elif followed.history.max_step is not None:
                limits[payloads.hash_place(*key)] = followed.history.max_step
        self.max_steps = limits
