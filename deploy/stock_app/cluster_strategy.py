"""The strategy that an edge runs on its devices."""

from __future__ import annotations

from pathlib import Path

from flwr.serverapp.strategy import FedAvg, FedXgbBagging, FedXgbCyclic, Strategy

from hierfl.deploy.stock_app.privacy import refuse_too_few
from hierfl.deploy.stock_app.replies import WEIGHT
from hierfl.errors import ConfigError
from hierfl.link.flower_compat import OlderStrategy
from hierfl.loader import load

KEY = "app.edge_strategy"

MINIMA = (
    "min_train_nodes", "min_evaluate_nodes", "min_available_nodes",
    "min_fit_clients", "min_evaluate_clients", "min_available_clients",
)  # fmt: skip
"""Attributes of Flower's strategies, and of its older ones."""


def cluster_strategy(reference: str | None, folder: Path | None, children: int) -> Strategy:
    """Return an edge's strategy: FedAvg, or the user's own.

    Args:
        reference: `module:attribute` of a strategy, or of a class or function that returns one
            when called without arguments; None: FedAvg.
        folder: the app's folder; None: modules are imported from the current directory.
        children: the number of the edge's devices. The strategy's minimum numbers of nodes are
            reduced to it.

    Raises:
        ConfigError: if it cannot be imported, or an edge cannot run it.
    """
    strategy = FedAvg() if reference is None else _load(reference, folder)
    reduce_minima(strategy, children)
    refuse_too_few(layers(strategy), children)
    for layer in layers(strategy):
        if isinstance(layer, FedXgbBagging | FedXgbCyclic):
            raise ConfigError(
                KEY,
                f"an edge cannot run {type(layer).__name__}: it returns all trees, where the cloud "
                "needs the new ones",
                "Run the app without --edges.",
            )
    return strategy


def reduce_minima(strategy: Strategy | OlderStrategy, children: int) -> list[str]:
    """Reduce a strategy's minimum numbers of nodes to those that exist; return `NAME=NUMBER` texts.

    The strategy would wait for more for ever.
    """
    reduced = []
    for layer in layers(strategy):
        for name in MINIMA:
            if getattr(layer, name, 0) > children:
                reduced.append(f"{name}={getattr(layer, name)}")
                setattr(layer, name, children)
    return reduced


def layers(strategy: Strategy | OlderStrategy) -> list[object]:
    """Return a strategy and the strategies that it wraps, as in Flower's differential privacy."""
    found: list[object] = [strategy]
    for layer in found:
        inner = (one for one in vars(layer).values() if isinstance(one, Strategy | OlderStrategy))
        found += [one for one in inner if one not in found]
    return found


def weight_of(strategy: Strategy) -> str:
    """Return the name of the metric by which a strategy weights replies."""
    names = (getattr(layer, "weighted_by_key", None) for layer in layers(strategy))
    return next(filter(None, names), WEIGHT)


def _load(reference: str, folder: Path | None) -> Strategy:
    made = load(reference, KEY, folder)
    if callable(made) and not isinstance(made, Strategy):
        try:
            made = made()
        except Exception as error:
            raise ConfigError(
                KEY,
                f"{reference}() failed: {type(error).__name__}: {error}",
                "It is called without arguments. For a strategy that needs some, name a function\n"
                "of the app's that returns it.",
            ) from error
    if not isinstance(made, Strategy):
        raise ConfigError(
            KEY,
            f"{reference} gives a {type(made).__module__}.{type(made).__qualname__}, "
            "where a flwr.serverapp.strategy.Strategy is needed",
            "Strategies of flwr.server, Flower's older interface, cannot run at an edge.",
        )
    return made
