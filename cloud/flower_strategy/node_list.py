"""The `grid` that a strategy's `configure_train` gets: it lists nodes, and sends nothing."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import NoReturn

from flwr.serverapp import Grid

from hierfl.cloud.flower_strategy.errors import VOTE_ADVICE
from hierfl.config.nodes import STRATEGY_KEY
from hierfl.errors import ConfigError

MAX_POLLS = 5
MAX_POLLING_S = 5.0
"""A strategy that asks for the nodes more often and for longer than this waits for further ones."""


class NodeList:
    """Lists all children of the cloud, also absent ones: the quorum decides whom a round awaits."""

    get_nodes = Grid.get_nodes

    def __init__(self, node_ids: Iterable[int]) -> None:
        self._node_ids = [*node_ids]
        self._polls = 0
        self._deadline = 0.0

    def get_node_ids(self) -> list[int]:
        """Return the children's ids; raise ConfigError if the caller waits for more to come."""
        if not self._polls:
            self._deadline = time.monotonic() + MAX_POLLING_S
        self._polls += 1
        if self._polls > MAX_POLLS and time.monotonic() >= self._deadline:
            raise ConfigError(
                STRATEGY_KEY,
                f"configure_train waits for more nodes than the cloud's {len(self._node_ids)}",
                "Its nodes are the edges. Lower its minimum; `cloud.min_edges` and `quorum.edges` "
                "say how many a round needs.",
            )
        return [*self._node_ids]

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(
            f"the grid has no {name}, since edges that vote run no ClientApp; {VOTE_ADVICE}"
        )
