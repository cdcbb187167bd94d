"""Chooses the algorithm of a topology that names none.

The configuration is typed as `Any`, because `Config` calls the choice while it validates itself.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from hierfl.config.conflicts import find_conflicts
from hierfl.config.dotted_keys import replace_config_values
from hierfl.config.features import RunSetup, get_built_in_traits

_EF_OPTIONS = frozenset({"options.aggregation", "options.correction_bits"})

OWN_KEYS_BY_ALGORITHM: Mapping[str, frozenset[str]] = {
    "ef-muon": _EF_OPTIONS,
    "ef-lion": _EF_OPTIONS,
    "hier-signsgd": frozenset({"momentum", "tie", "cloud.strategy"}),
}
"""The algorithms to choose from, the best first, with the keys that not all of them use.

The drift corrections of the `ef-` algorithms go past a `cloud.strategy`, and so past its median or
its noise. All three move each weight by `lr` in a step, so a rate means the same for each. This
layer cannot import their classes; a test keeps the options equal.
"""


def choose_algorithm(configs: Sequence[Any]) -> str:
    """Return the first default algorithm that uses all keys of some topologies, without conflict.

    A key counts if it is written, also with its default value, so that runs that vary the key have
    one algorithm. If each algorithm has conflicts, the one with the fewest is returned, and they
    are refused later. If none uses all keys, the last one is returned, which says what it ignores.

    >>> from hierfl.config import load_config
    >>> choose_algorithm([load_config(None, ["algorithm.lr=0.01"])])
    'ef-muon'
    >>> choose_algorithm([load_config(None), load_config(None, ["algorithm.momentum=0"])])
    'hier-signsgd'
    """
    keys = {key for config in configs for key in _list_own_keys(config)}
    conflicts_by_name = {}
    for name, own_keys in OWN_KEYS_BY_ALGORITHM.items():
        if keys <= own_keys:
            conflicts_by_name[name] = sum(_count_conflicts(config, name) for config in configs)
            if not conflicts_by_name[name]:  # a check walks the tree, which can be large
                return name
    *_, last_name = OWN_KEYS_BY_ALGORITHM
    return min(conflicts_by_name, key=conflicts_by_name.__getitem__, default=last_name)


def _list_own_keys(config: Any) -> set[str]:
    """Return the keys that are written, and that not all choices use."""
    algorithm = config.algorithm
    keys: set[str] = algorithm.model_fields_set & frozenset().union(*OWN_KEYS_BY_ALGORITHM.values())
    keys.update(f"options.{name}" for name in algorithm.options)
    if config.cloud.strategy:
        keys.add("cloud.strategy")
    return keys


def _count_conflicts(config: Any, name: str) -> int:
    named = replace_config_values(config, {"algorithm.name": name})
    return len(find_conflicts(RunSetup(named, get_built_in_traits(name))))
