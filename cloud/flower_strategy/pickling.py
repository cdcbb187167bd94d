"""Stores a strategy with its state. Flower has no interface for this, so the object is pickled."""

from __future__ import annotations

import io
import pickle
from collections.abc import Collection
from typing import Any

import cloudpickle
from flwr.serverapp.strategy import Strategy

from hierfl.flower.strategy_checks import unwrap_strategy

WHOLE_STRATEGY = "the whole object"
"""Stands in place of an attribute's name if no part of a strategy can be stored."""


def find_unstorable_parts(strategy: Strategy) -> list[str]:
    """Return the names of the attributes that pickle cannot write and read, such as open files."""
    parts = _list_parts(strategy)

    def is_storable(left_out: Collection[str]) -> bool:
        try:
            unpickle_strategy(pickle_strategy(strategy, left_out), strategy)
        except Exception:  # `__reduce__` and `__setstate__` may raise anything
            return False
        return True

    if is_storable(()):
        return []
    unstorable = [*parts]
    for name in parts:
        others = [other for other in unstorable if other != name]
        if is_storable(others):
            unstorable = others
    return unstorable


def pickle_strategy(strategy: Strategy, left_out: Collection[str] = ()) -> bytes:
    """Return a strategy's pickle, with only the names of the parts that are `left_out`."""
    names = {id(part): name for name, part in _list_parts(strategy).items() if name in left_out}

    class PartialPickler(cloudpickle.Pickler):  # type: ignore[misc]
        def persistent_id(self, value: object) -> str | None:
            return names.get(id(value))

    file = io.BytesIO()
    PartialPickler(file).dump(strategy)
    return file.getvalue()


def unpickle_strategy(stored: bytes, new_strategy: Strategy) -> Strategy:
    """Restore the result of `pickle_strategy`; the parts that it lacks come from `new_strategy`."""
    parts = _list_parts(new_strategy)

    class PartialUnpickler(pickle.Unpickler):
        def persistent_load(self, name: str) -> Any:
            return parts.get(name)

    restored: Strategy = PartialUnpickler(io.BytesIO(stored)).load()
    return restored


def _list_parts(strategy: Strategy) -> dict[str, object]:
    """Return a strategy, its attributes and those of the strategies that it wraps, by name."""
    parts: dict[str, object] = {WHOLE_STRATEGY: strategy}
    for layer in unwrap_strategy(strategy):
        parts |= {f"{type(layer).__name__}.{name}": part for name, part in vars(layer).items()}
    return parts
