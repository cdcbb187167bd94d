"""Notices that an edge's strategy has a state, which hierfl can neither save nor take back."""

from __future__ import annotations

import hashlib
import pickle

from flwr.serverapp.strategy import FedAvgM, Strategy

from hierfl.apps.state_records import (
    UNKNOWN_VERSION,
    MessageStamp,
    RunPosition,
    StateChange,
    StateReport,
)
from hierfl.flower.edges.older_adapter import OlderStrategyAdapter
from hierfl.flower.strategy import CompressingStrategy
from hierfl.flower.strategy_checks import unwrap_strategy
from hierfl.link.flower_compat import OlderStrategy

_SET_FROM_MESSAGES = frozenset(
    {
        *("arrayrecord_key", "configrecord_key", "weighted_by_key"),  # by `EdgeClientApp`
        *("initial_parameters", "current_weights"),  # by `OlderStrategyAdapter`
        *("current_arrays", "current_round_params"),  # by Flower's strategies
    }
)
"""The attributes that the parent's next message gives a restarted strategy again."""


class StrategyStateWatcher:
    """Counts the messages that change a strategy's attributes, such as the moments of FedAdam.

    Args:
        name: the name of the edge or the region.
        strategy: the node's strategy, before the first message.
    """

    def __init__(self, name: str, strategy: Strategy) -> None:
        self._name = name
        self._strategy = strategy
        self._digests = _digest_attributes(strategy)
        self._version = 0
        self._changed_at: RunPosition = ()

    def report_message(self, stamp: MessageStamp) -> StateReport:
        """Return the report on a message that the strategy has just handled."""
        if not stamp.position:
            return StateReport()
        before = self._version
        if self._changed_at and not stamp.follows(self._changed_at):
            before = UNKNOWN_VERSION
            self._changed_at = ()
        digests = _digest_attributes(self._strategy)
        if digests != self._digests:
            self._digests = digests
            self._version += 1
            self._changed_at = stamp.position
        if not self._version:
            return StateReport()
        return StateReport((StateChange(self._name, before, self._version),))


def _digest_attributes(strategy: Strategy) -> list[bytes | int]:
    return [
        _digest_value(value)
        for layer in unwrap_strategy(strategy)
        if not isinstance(layer, OlderStrategyAdapter | CompressingStrategy)
        for name, value in vars(layer).items()
        if _outlasts_message(layer, name) and not isinstance(value, Strategy | OlderStrategy)
    ]


def _outlasts_message(strategy: object, attribute: str) -> bool:
    if isinstance(strategy, FedAvgM) and attribute == "current_arrays":
        return strategy.server_opt  # it steps from its own last result
    return attribute not in _SET_FROM_MESSAGES


def _digest_value(value: object) -> bytes | int:
    """Return a hash of a value; its identity if it cannot be pickled, like a lambda or a file."""
    digest = hashlib.sha256()
    try:
        # The callback gets the memory of arrays, which is thus not copied.
        digest.update(
            pickle.dumps(value, 5, buffer_callback=lambda buffer: digest.update(buffer.raw()))
        )
    except Exception:  # each class may raise its own
        return id(value)
    return digest.digest()
