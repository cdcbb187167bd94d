"""Determines whether an algorithm's edges need only the sum of the ballots, not each ballot.

`privacy: {kind: secure-sum}` requires such an algorithm. With such an algorithm, a process that
hosts several devices can also send the sum of their ballots.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from hierfl.algorithms.base import Algorithm
from hierfl.algorithms.opening import RoundOpening
from hierfl.config import Config
from hierfl.numerics.signs import count_packed_bytes
from hierfl.numerics.vote import SignVectorSum
from hierfl.secure import MIN_MASKED_BALLOTS


def count_masked_ballot_bytes(algorithm: Algorithm, ballots: int) -> int:
    """Return the bytes of one of `ballots` votes in a secure aggregation, without model buffers."""
    words = 2  # the number of ballots and the loss
    return algorithm.sum_bits(ballots) * count_packed_bytes(algorithm.layout.d) + 8 * words


def get_ballot_sum_factory(
    config: Config, algorithm: Algorithm
) -> Callable[[], SignVectorSum] | None:
    """Return a factory of objects that add up the sign votes of one process's devices.

    Returns None if the edge needs each device's vote, or if votes are masked or not plain signs.
    """
    algorithm_type = type(algorithm)
    # An algorithm that overrides either method has ballots that are not plain signs.
    are_signs = (
        algorithm_type.integers == Algorithm.integers
        and algorithm_type.figures == Algorithm.figures
    )
    # Late ballots belong to different steps, and some have the model's buffers.
    needs_each = config.quorum.counts_late_ballots or needs_single_ballots(algorithm)
    if config.is_masked or not are_signs or needs_each:
        return None
    return partial(SignVectorSum, algorithm.layout.d)


def needs_single_ballots(algorithm: Algorithm) -> bool:
    """Return whether an algorithm's edges need more than the sum of the ballots."""
    if isinstance(algorithm, RoundOpening) and algorithm.opening_batches:
        return True  # the gradient of each device at a round's start
    round_ = algorithm.edge_round(algorithm.edge_state(), [1] * MIN_MASKED_BALLOTS)
    # A class that changes only `add` looks at each ballot, though it inherits an `add_sum`.
    defined = [
        name for base in type(round_).__mro__ for name in ("add_sum", "add") if name in vars(base)
    ]
    return defined[0] != "add_sum"
