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
    "hier-signsgd": frozenset({"momentum", "tie"}),
}
"""The algorithms to choose from, the best first, with the keys of `algorithm` that not all use.

All of them move each weight by `lr` in a step, so a rate means the same for each. This layer cannot
import their classes; a test keeps the options equal.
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
    keys = {key for config in configs for key in _list_own_keys(config.algorithm)}
    conflicts_by_name = {}
    for name, own_keys in OWN_KEYS_BY_ALGORITHM.items():
        if keys <= own_keys:
            conflicts_by_name[name] = sum(_count_conflicts(config, name) for config in configs)
            if not conflicts_by_name[name]:  # a check walks the tree, which can be large
                return name
    *_, last_name = OWN_KEYS_BY_ALGORITHM
    return min(conflicts_by_name, key=conflicts_by_name.__getitem__, default=last_name)


def _list_own_keys(algorithm: Any) -> set[str]:
    """Return the keys of a section `algorithm` that are written, and that not all choices use."""
    written = algorithm.model_fields_set & frozenset().union(*OWN_KEYS_BY_ALGORITHM.values())
    return {*written, *(f"options.{name}" for name in algorithm.options)}


def _count_conflicts(config: Any, name: str) -> int:
    named = replace_config_values(config, {"algorithm.name": name})
    return len(find_conflicts(RunSetup(named, get_built_in_traits(name))))
