"""What a checkpoint keeps of `cloud.strategy`, and the attributes that it has to leave out."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field

from flwr.app import ConfigRecord
from flwr.serverapp.strategy import Strategy

from hierfl.cloud.flower_strategy.pickling import pickle_state, unpickle
from hierfl.flower.strategy_checks import unwrap_strategy
from hierfl.migrate.strategy_states import migrate_strategy_state

WHOLE_STRATEGY = "the whole object"
"""Stands in place of an attribute's name if no part of a strategy can be stored."""


@dataclass
class StrategyState:
    """A strategy, and what the cloud remembers of its rounds. Checkpoints have these names.

    Attributes:
        strategy: the object.
        config: the record that `configure_train` gets in every round, as in `Strategy.start`.
        lr: the last learning rate that the cloud has put into `config`.
        has_given_model: whether `aggregate_train` has ever returned a model.
        statistics: the names of the buffers that the edges' training has changed.
        left_out: the parts that pickle cannot write and read, such as open files.
    """

    strategy: Strategy
    config: ConfigRecord = field(default_factory=ConfigRecord)
    lr: float | None = None
    has_given_model: bool = False
    statistics: set[str] = field(default_factory=set)
    left_out: list[str] = field(default_factory=list)

    def to_bytes(self) -> bytes:
        """Return the state's pickle, and update `left_out`: any round can open or close a file."""
        if self.left_out:
            self.left_out = find_unstorable_parts(self.strategy, self.left_out)
        try:
            return pickle_state(vars(self), _name_objects(self.strategy, self.left_out))
        except Exception:  # `__reduce__` may raise anything
            self.left_out = find_unstorable_parts(self.strategy)
            return pickle_state(vars(self), _name_objects(self.strategy, self.left_out))

    @classmethod
    def from_bytes(cls, stored: bytes, new_strategy: Strategy) -> StrategyState:
        """Restore a state; the parts that were left out are as in `new_strategy`.

        Raises:
            ConfigError: if the state has bytecode of another Python version, or is ambiguous.
        """
        parts = _list_parts(new_strategy)
        requested: list[str] = []

        def find_part(names: str) -> object:
            requested.append(names)
            candidates = (parts.get(name) for name in names.split(","))
            return next((part for part in candidates if part is not None), None)

        def pickle_new_strategy() -> bytes:
            left_out = _name_objects(new_strategy, find_unstorable_parts(new_strategy))
            return pickle_state(new_strategy, left_out)

        restored = unpickle(stored, find_part)
        state = cls(**migrate_strategy_state(restored, stored, requested, pickle_new_strategy))
        for name, layer, attribute in [*_iter_attributes(state.strategy)]:
            if name in state.left_out and name not in parts and vars(layer)[attribute] is None:
                del vars(layer)[attribute]
        return state


def find_unstorable_parts(strategy: Strategy, suspects: Collection[str] | None = None) -> list[str]:
    """Return the attributes that pickle cannot write and read, among `suspects` or among all."""
    parts = _list_parts(strategy)

    def is_storable(left_out: Collection[str]) -> bool:
        try:
            stored = pickle_state(strategy, _name_objects(strategy, left_out))
            unpickle(stored, lambda names: parts[names.partition(",")[0]])
        except Exception:  # `__reduce__` and `__setstate__` may raise anything
            return False
        return True

    if is_storable(()):
        return []
    unstorable = [name for name in parts if suspects is None or name in suspects]
    for name in [*unstorable]:
        others = [other for other in unstorable if parts[other] is not parts[name]]
        if others and is_storable(others):
            unstorable = others
    return unstorable


def _name_objects(strategy: Strategy, names: Collection[str]) -> dict[int, str]:
    """Return the names of a strategy's parts by object id; commas join the names of one object."""
    aliases: dict[int, list[str]] = {}
    for name, part in _list_parts(strategy).items():
        if name in names:
            aliases.setdefault(id(part), []).append(name)
    return {identity: ",".join(found) for identity, found in aliases.items()}


def _list_parts(strategy: Strategy) -> dict[str, object]:
    """Return a strategy, its attributes and the wrapped strategies' attributes, by name."""
    attributes = {name: vars(layer)[key] for name, layer, key in _iter_attributes(strategy)}
    return {WHOLE_STRATEGY: strategy, **attributes}


def _iter_attributes(strategy: Strategy) -> Iterator[tuple[str, object, str]]:
    """Yield a unique name, the owner and the key of each attribute, also of wrapped strategies."""
    layers = unwrap_strategy(strategy)
    kinds = [type(layer).__name__ for layer in layers]
    for index, (kind, layer) in enumerate(zip(kinds, layers, strict=True)):
        prefix = f"{kind}[{index}]" if kind in kinds[index + 1 :] else kind
        yield from ((f"{prefix}.{key}", layer, key) for key in vars(layer))
