"""Advises the default algorithm if a majority decides between devices whose classes differ much."""

from __future__ import annotations

from hierfl.algorithms import load_algorithm_class
from hierfl.algorithms.outvoted_classes import is_decided_by_majority
from hierfl.config import Algorithm, Config
from hierfl.config.algorithm_choice import choose_algorithm
from hierfl.config.conflicts import find_conflicts
from hierfl.config.dotted_keys import replace_config_values
from hierfl.datastats.class_shares import LARGE_SKEW
from hierfl.planning.plan import find_run_setup


def advise_on_algorithm(config: Config, class_skew: float) -> str:
    """Return the advice with its `--set` options; "" if it is not needed, or cannot be followed.

    Args:
        config: the resolved configuration.
        class_skew: see `hierfl.datastats.class_shares`.
    """
    # With noise, hierfl has only algorithms that vote.
    if class_skew < LARGE_SKEW or config.is_noisy or not is_decided_by_majority(config):
        return ""
    present = load_algorithm_class(config.algorithm.name)
    name = choose_algorithm([replace_config_values(config, {"algorithm": Algorithm()})])
    advised = load_algorithm_class(name)
    options = [f"algorithm.name={name}"]
    changes: dict[str, object] = {"algorithm.name": name, "algorithm.options": {}}
    # An algorithm refuses the options of another one, and a median would still be a majority.
    if config.algorithm.options:
        options.append("algorithm.options={}")
    # A rate for steps of signs suits the default, too, but not one that multiplies gradients.
    if not present.even_steps:
        options.append("algorithm.lr=null")
    if config.uplink.codec == present.uplink:  # a default, which follows the algorithm
        changes["uplink.codec"] = advised.uplink
    if config.downlink.codec == present.downlink:
        changes["downlink.codec"] = advised.downlink
    changed = replace_config_values(config, changes)
    if is_decided_by_majority(changed) or find_conflicts(find_run_setup(changed)):
        return ""
    return (
        "The devices' shares of the classes differ much, which costs a majority vote accuracy. "
        f"Try the default, {name}: " + " ".join(f"--set {option}" for option in options)
    )
