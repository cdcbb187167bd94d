"""The functions that change a step's ballots before an edge counts them: attack and channel.

Both functions see ballots as read-only vectors, float32[d], by the names of their devices; see
`Algorithm.ballot_format`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np

from hierfl.algorithms.base import BallotFormat
from hierfl.config import Config
from hierfl.config.sections import Channel
from hierfl.numerics.ballot_channels import detect_majority_by_energy, flip_float_bits, flip_signs
from hierfl.planning.hooks import load_hook

Ballots = Mapping[str, np.ndarray]
BallotHook = Callable[..., Ballots]

DEFAULT_SNR_DB = 10.0
DEFAULT_FLOAT_LIMIT = 1.0


def load_attack(config: Config) -> BallotHook | None:
    """Return the function that makes the ballots of `faults.colluding`; None if there are none."""
    if not config.faults.colluding:
        return None
    if config.faults.attack is None:
        return oppose_honest_ballots
    return load_hook(config.faults.attack, "faults.attack")


def load_channel(config: Config, ballot_format: BallotFormat | None) -> BallotHook | None:
    """Return the function that decides what arrives of ballots; None if they arrive unchanged."""
    channel = config.channel
    if channel is None or channel.averages:
        return None
    if channel.kind == "errors":
        return partial(transmit_with_errors, channel, ballot_format)
    if channel.kind == "fsk":
        return partial(vote_over_the_air, channel)
    return load_hook(channel.kind, "channel.kind")


def oppose_honest_ballots(*, honest: Ballots, own: Ballots, **others: Any) -> Ballots:
    """Let all dishonest devices send the negated mean of the honest ballots.

    With signs, this is the opposite of the honest majority: the omniscient, colluding adversary of
    Mengoli et al. 2025 (arXiv 2502.19170), whose knowledge is the step's honest ballots. Where the
    mean is 0, or no honest device votes, the first dishonest device's own ballot takes its place.
    """
    target = next(iter(own.values()))
    if honest:
        mean = np.mean([*honest.values()], axis=0)
        target = np.where(mean == 0, target, mean)
    return dict.fromkeys(own, -target)


def transmit_with_errors(
    channel: Channel,
    ballot_format: BallotFormat | None,
    *,
    ballots: Ballots,
    rng: np.random.Generator,
    **others: Any,
) -> Ballots:
    """Lose ballots, and flip bits of the others, each independently."""
    loss = channel.ballot_loss or 0.0
    arrived = {name: ballot for name, ballot in ballots.items() if rng.random() >= loss}
    rate = channel.bit_error_rate
    if not rate:
        return arrived
    if ballot_format == "signs":
        return {name: flip_signs(ballot, rate, rng) for name, ballot in arrived.items()}
    limit = channel.clip or DEFAULT_FLOAT_LIMIT
    return {name: flip_float_bits(ballot, rate, limit, rng) for name, ballot in arrived.items()}


def vote_over_the_air(
    channel: Channel, *, ballots: Ballots, rng: np.random.Generator, **others: Any
) -> Ballots:
    """Replace all ballots by the signs that the edge detects, which so become the majority."""
    snr_db = DEFAULT_SNR_DB if channel.snr_db is None else channel.snr_db
    return dict.fromkeys(ballots, detect_majority_by_energy([*ballots.values()], snr_db, rng))
