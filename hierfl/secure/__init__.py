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
from hierfl.config.min_ballots import compute_min_ballots as compute_min_ballots
from hierfl.config.reach import EdgeReach
from hierfl.limits import MIN_MASKED_BALLOTS as MIN_MASKED_BALLOTS


def list_masking_devices(config: Config, edge: str) -> tuple[str, ...]:
    """Return the devices that may vote at an edge; a sum names them by their positions here."""
    return (*config.tree.clusters[edge], *EdgeReach(config).list_guests(edge))
