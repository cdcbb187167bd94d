"""Secure aggregation: devices mask their ballots, so that an edge learns only the sum.

K devices add masks to their ballots that cancel in the sum (Bonawitz et al. 2017, Practical Secure
Aggregation, section 4, without its second mask). Each pair of neighbours shares a secret, from
which both compute the same keystream; one adds it and the other subtracts it, modulo 2^r:

    device i:   y_i = v_i + sum_{j > i} S_ij - sum_{j < i} S_ij
    edge:       sum_i y_i = sum_i v_i

Neighbours are close on a ring of the devices that vote, as in Bell et al. 2020 (CCS, Secure
Single-Server Aggregation with (Poly)Logarithmic Overhead), where random graphs have this purpose.
"""

from __future__ import annotations

from hierfl.config import Config
from hierfl.limits import MIN_MASKED_BALLOTS as MIN_MASKED_BALLOTS
from hierfl.numerics.client_sampling import count_participants


def compute_min_ballots(config: Config, edge: str) -> int:
    """Return the minimum number of masked ballots that devices allow their edge to add up.

    If the devices each add a share of the privacy noise, a sum of fewer would have too little
    noise.
    """
    if config.privacy is None or not config.privacy.shares_noise:
        return MIN_MASKED_BALLOTS
    devices = len(config.tree.clusters[edge])
    min_devices = config.tree.min_children.get(edge)
    voters = count_participants(config.algorithm.participation, devices)
    return max(
        MIN_MASKED_BALLOTS,
        min(voters, min_devices or count_participants(config.quorum.devices, devices)),
    )
