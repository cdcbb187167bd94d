"""Warns about classes that a majority vote does not learn, because most voters lack them.

A device without a class votes against that class in every step. A vote counts signs and ignores
their magnitudes, so no weight in the loss lets the few devices that have the class win.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from hierfl.algorithms import load_algorithm_class
from hierfl.algorithms.hier_signsgd import HierSignSGD
from hierfl.algorithms.mean_vote import MeanVoteAlgorithm
from hierfl.config import Config
from hierfl.datastats.facts import Facts, name_classes
from hierfl.datastats.name_matching import normalize_class_name
from hierfl.units import join_names

ClassNames = Collection[str]

MAJORITY_AGGREGATIONS = ("median", "nearest")
"""The values of `algorithm.options.aggregation` that follow the majority of the devices."""


def is_decided_by_majority(config: Config) -> bool:
    """Return whether edges update by majority vote, which ignores a minority of their devices."""
    if config.app is not None or (config.privacy is not None and config.privacy.shares_noise):
        return False
    if config.algorithm.options.get("aggregation") in MAJORITY_AGGREGATIONS:
        return True
    algorithm = load_algorithm_class(config.algorithm.name)
    # This includes random signs: their probabilities saturate at the gradients of a rare class.
    return issubclass(algorithm, HierSignSGD | MeanVoteAlgorithm)


def list_training_classes(facts: Facts) -> list[str]:
    """Return the names of a node's classes, without those that are known to have no samples."""
    counts = facts.counts or (1,) * len(facts.labels)
    return [str(label) for label, count in zip(facts.labels, counts, strict=True) if count]


def describe_outvoted_children(config: Config, children: Mapping[str, Facts]) -> list[str]:
    """Return warnings about classes that training would not weigh as the user expects.

    A class is lost in a majority vote if most children lack it, and `loss.balance` does not make
    the classes count equally if children of different sizes have equal weights.
    """
    named = {name: name_classes(facts) for name, facts in children.items()}
    if all(facts.class_names for facts in named.values()):
        children = named
    classes = {name: list_training_classes(facts) for name, facts in children.items()}
    warnings = describe_outvoted_classes(config, classes)
    sizes = [facts.examples for facts in children.values()]
    if config.loss.balance and config.weights == "equal" and sizes and max(sizes) > 2 * min(sizes):
        warnings.append(
            "loss.balance counts samples, but with weights: equal a node with few samples counts "
            "as much as one with many, so its classes weigh too much. Remove weights: equal."
        )
    return warnings


def describe_outvoted_classes(config: Config, classes: Mapping[str, ClassNames]) -> list[str]:
    """Return one warning if most devices of some edges lack a class under a majority vote.

    Args:
        config: the configuration.
        classes: the classes of some devices, or of whole edges or regions, by name. A device that
            is left out counts as having all classes, unless it joins later.
    """
    if not any(classes.values()) or not is_decided_by_majority(config):
        return []
    spellings = {normalize_class_name(name): name for names in classes.values() for name in names}
    lacking = {
        node: spellings.keys() - {normalize_class_name(name) for name in names}
        for node, names in classes.items()
    }
    tree = config.tree
    voters = {node: [node] for node in classes if tree.roles[node] != "device"}
    for edge, devices in tree.clusters.items():
        if edge not in voters:
            voters[edge] = [name for name in devices if name in classes or name not in tree.later]
    outvoted = {
        edge: {
            key
            for key in spellings
            if 2 * sum(key in lacking.get(name, ()) for name in names) > len(names)
        }
        for edge, names in voters.items()
    }
    edges = sorted(edge for edge, keys in outvoted.items() if keys)
    if not edges:
        return []
    names = sorted({repr(spellings[key]) for edge in edges for key in outvoted[edge]})
    noun = "the class" if len(names) == 1 else "some of the classes"
    return [
        f"most devices of {join_names(edges)} lack {noun} {join_names(names)}: a majority vote "
        f"may never learn such a class, whatever its weight in the loss. {_describe_remedy(config)}"
    ]


def _describe_remedy(config: Config) -> str:
    if config.is_noisy:  # it needs an algorithm with plain signs
        return "With privacy, give most devices of each edge samples of every class."
    if config.algorithm.options.get("aggregation") in MAJORITY_AGGREGATIONS:
        return "Set algorithm.options.aggregation: mean."
    return (
        "Try the default algorithm, ef-muon; if it still misses a class, also set "
        "algorithm.options.aggregation: mean and loss.balance: true."
    )
