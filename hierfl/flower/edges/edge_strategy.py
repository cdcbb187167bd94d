"""Loads the strategy that an edge runs on its devices: FedAvg, or the user's own."""

from __future__ import annotations

from copy import deepcopy
from pathlib import Path

from flwr.serverapp.strategy import (
    FedAvg,
    Strategy,
)

from hierfl.errors import ConfigError
from hierfl.flower.edges.older_adapter import OlderStrategyAdapter
from hierfl.flower.strategy_checks import (
    cap_min_nodes,
    check_dp_sample_size,
    unwrap_strategy,
)
from hierfl.link.flower_compat import OlderStrategy
from hierfl.loader import import_object

EDGE_STRATEGY_KEY = "app.edge_strategy"


def create_edge_strategy(reference: str | None, folder: Path | None, children: int) -> Strategy:
    """Return an edge's strategy: FedAvg, or the user's own.

    Args:
        reference: `module:attribute` of what `make_edge_strategy` takes; None: FedAvg.
        folder: the app's folder; None: modules are imported from the current directory.
        children: the number of the edge's children, which caps the strategy's minimum numbers of
            nodes.

    Raises:
        ConfigError: if the strategy cannot be imported, or cannot run at an edge.
    """
    source = None if reference is None else load_edge_strategy(reference, EDGE_STRATEGY_KEY, folder)
    return make_edge_strategy(source, children, EDGE_STRATEGY_KEY)


def load_edge_strategy(reference: str, key: str, folder: Path | None = None) -> object:
    """Import `module:attribute` for `make_edge_strategy`; a ConfigError names `key`."""
    if (source := import_object(reference, key, folder)) is None:
        raise ConfigError(key, f"{reference} is None, where a strategy of Flower is needed")
    return source


def make_edge_strategy(source: object, children: int, key: str) -> Strategy:
    """Return a strategy of the Message API for an edge.

    Args:
        source: a strategy of either of Flower's interfaces, or a class or function that returns
            one when called without arguments; None: FedAvg.
        children: see `create_edge_strategy`.
        key: the option that errors name.

    Raises:
        ConfigError: if the strategy cannot run at an edge.
    """
    strategy = FedAvg() if source is None else _instantiate_strategy(source, key)
    cap_min_nodes(strategy, children)
    check_dp_sample_size(strategy, children)
    for layer in unwrap_strategy(strategy):
        if any(base.__name__.startswith("FedXgb") for base in type(layer).__mro__):
            raise ConfigError(
                key,
                f"an edge cannot run {type(layer).__name__}: it returns all trees, where the cloud "
                "needs the new ones",
                "Run the app without --edge-strategy.",
            )
    return strategy


def _instantiate_strategy(source: object, key: str) -> Strategy:
    strategy = source
    if callable(source) and not isinstance(source, Strategy | OlderStrategy):
        try:
            strategy = source()
        except Exception as error:
            name = getattr(source, "__name__", source)
            raise ConfigError(
                key,
                f"{name}() failed: {type(error).__name__}: {error}",
                "It is called without arguments. For a strategy that needs some, name a function\n"
                "of your own that returns it.",
            ) from error
    if isinstance(strategy, OlderStrategy):
        return OlderStrategyAdapter(strategy)
    if not isinstance(strategy, Strategy):
        raise ConfigError(
            key,
            f"it gives a {type(strategy).__module__}.{type(strategy).__qualname__}, "
            "where a strategy of flwr.serverapp.strategy or flwr.server.strategy is needed",
        )
    return strategy


def copy_edge_strategy(source: object, key: str) -> object:
    """Return a source of `make_edge_strategy` whose strategy shares no state with other ones."""
    try:
        return deepcopy(source) if isinstance(source, Strategy | OlderStrategy) else source
    except Exception as error:  # each class may raise its own
        hint = "Give a function that returns a new strategy."
        raise ConfigError(key, f"the strategy cannot be copied: {error}", hint) from error
