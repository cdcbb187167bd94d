"""Decides which nodes go on with a round while its checkpoint is synced to the disk.

Waiting for the disk delays each round. But a node that does not wait can lose the round's
checkpoint in a crash, and must then repeat the round before. So a node syncs in the background only
in configurations where that repetition is possible and gives the same result.
"""

from __future__ import annotations

from hierfl.config import CLOUD, Config
from hierfl.config.boards import list_gateways


def can_children_be_left_out(config: Config) -> bool:
    """Return whether some parent can go on without one of its children."""
    return min(config.quorum.devices, config.quorum.edges) < 1 or bool(config.tree.min_children)


def are_steps_named(config: Config) -> bool:
    """Return whether an edge names the steps whose ballots a device's state must hold.

    Otherwise a restarted device computes the ballots of all steps. A device that moves to another
    edge undoes its round instead.
    """
    return config.quorum.counts_late_ballots or (
        can_children_be_left_out(config) and not config.moves_devices
    )


def can_rounds_differ(config: Config) -> bool:
    """Return whether a repeated round can have another result, as timing decides who counts."""
    return bool(
        can_children_be_left_out(config)
        or config.moves_devices
        or config.repeat is not None  # such a run resumes without the nodes that are missing
        or config.algorithm.round_time is not None
    )


def can_sync_in_background(config: Config, name: str) -> bool:
    """Return whether a node may lose the checkpoint of a round that it has begun.

    The node then repeats the round before with all nodes below it. The nodes below must be able to
    go back, and the repeated round must have the result that other nodes have already used.
    """
    tree = config.tree
    has_strategy = name == CLOUD and config.cloud.strategy is not None  # it may draw random numbers
    cannot_go_back = (
        config.privacy is not None  # what a device has released must not be forgotten
        or config.overlap.rounds
        or list_gateways(tree)
        or config.runtime == "memory"
        # A region keeps the last two rounds of its children, not of its parent.
        or any(
            child in tree.children and child not in tree.clusters
            for child in tree.children.get(name, ())
        )
    )
    return not (can_rounds_differ(config) or has_strategy or cannot_go_back)
