"""Loads the strategy that an edge runs on its devices: FedAvg, or the user's own."""

from __future__ import annotations

from pathlib import Path

from flwr.serverapp.strategy import (
    FedAvg,
    FedXgbBagging,
    FedXgbCyclic,
    Strategy,
)

from hierfl.errors import ConfigError
from hierfl.flower.strategy_checks import (
    cap_min_nodes,
    check_dp_sample_size,
    unwrap_strategy,
)
from hierfl.loader import import_object

EDGE_STRATEGY_KEY = "app.edge_strategy"


def create_edge_strategy(reference: str | None, folder: Path | None, children: int) -> Strategy:
    """Return an edge's strategy: FedAvg, or the user's own.

    Args:
        reference: `module:attribute` of a strategy, or of a class or function that returns one
            when called without arguments; None: FedAvg.
        folder: the app's folder; None: modules are imported from the current directory.
        children: the number of the edge's children, which caps the strategy's minimum numbers of
            nodes.

    Raises:
        ConfigError: if the strategy cannot be imported, or cannot run at an edge.
    """
    strategy = FedAvg() if reference is None else _load_strategy(reference, folder)
    cap_min_nodes(strategy, children)
    check_dp_sample_size(strategy, children)
    for layer in unwrap_strategy(strategy):
        if isinstance(layer, FedXgbBagging | FedXgbCyclic):
            raise ConfigError(
                EDGE_STRATEGY_KEY,
                f"an edge cannot run {type(layer).__name__}: it returns all trees, where the cloud "
                "needs the new ones",
                "Run the app without --edge-strategy.",
            )
    return strategy


def _load_strategy(reference: str, folder: Path | None) -> Strategy:
    strategy = import_object(reference, EDGE_STRATEGY_KEY, folder)
    if callable(strategy) and not isinstance(strategy, Strategy):
        try:
            strategy = strategy()
        except Exception as error:
            raise ConfigError(
                EDGE_STRATEGY_KEY,
                f"{reference}() failed: {type(error).__name__}: {error}",
                "It is called without arguments. For a strategy that needs some, name a function\n"
                "of the app's that returns it.",
            ) from error
    if not isinstance(strategy, Strategy):
        raise ConfigError(
            EDGE_STRATEGY_KEY,
            f"{reference} gives a {type(strategy).__module__}.{type(strategy).__qualname__}, "
            "where a flwr.serverapp.strategy.Strategy is needed",
            "Strategies of flwr.server, Flower's older interface, cannot run at an edge.",
        )
    return strategy
