"""The fewest devices in a secure sum, on which devices and the membership must agree."""

from __future__ import annotations

import math

from hierfl.config.schema import Config
from hierfl.limits import MIN_MASKED_BALLOTS


def compute_min_ballots(config: Config, edge: str) -> int:
    """Return the minimum number of masked ballots that devices allow their edge to add up.

    If the devices each add a share of the privacy noise, a sum of fewer would have too little
    noise. Devices that can move add the same share at all edges.
    """
    if config.privacy is None or not config.privacy.shares_noise:
        return MIN_MASKED_BALLOTS
    edges = config.tree.clusters if config.moves_devices else [edge]
    return max(MIN_MASKED_BALLOTS, min(_count_needed_voters(config, name) for name in edges))


def _count_needed_voters(config: Config, edge: str) -> int:
    devices = len(config.tree.clusters[edge])
    min_devices = config.tree.min_children.get(edge)
    shares = (config.algorithm.participation, config.quorum.devices)
    voters, quorum = (math.ceil(share * devices - 1e-9) for share in shares)
    return min(voters, min_devices or quorum)
