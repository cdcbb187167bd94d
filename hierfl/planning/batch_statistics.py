"""Says from which round on BatchNorm trains with the common running statistics."""

from __future__ import annotations

import math

from hierfl.config import Config

BATCH_STATISTICS_SHARE = 1 / 5
"""The part of a run in which the running statistics are gathered."""


def fixes_batch_norm(config: Config) -> bool:
    """Return whether a run turns to the common statistics; a single device has no others."""
    return config.algorithm.fix_batch_norm is not False and len(config.tree.devices) > 1


def count_batch_statistics_rounds(config: Config, edge: str) -> float:
    """Return in how many of an edge's first rounds BatchNorm uses the minibatch; inf: in all.

    These are whole rounds of the cloud, since only then do all devices have the same statistics.
    """
    if not fixes_batch_norm(config):
        return math.inf
    rounds = config.algorithm.rounds
    return math.ceil(BATCH_STATISTICS_SHARE * rounds) * (config.rounds_of(edge) // rounds)
