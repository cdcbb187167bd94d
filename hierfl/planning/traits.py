"""Reads from an algorithm's class the traits that the table of conflicts asks about."""

from __future__ import annotations

from functools import partial

from hierfl.algorithms.base import Algorithm, overrides_method
from hierfl.algorithms.common_scales import SECURE_SUM_VARIANTS
from hierfl.algorithms.hier_signsgd import HierSignSGD, MajorityVote
from hierfl.algorithms.opening import RoundOpening
from hierfl.config.features import AlgorithmTrait
from hierfl.planning.ballot_sums import needs_single_ballots


def find_class_traits(kind: type[Algorithm]) -> frozenset[AlgorithmTrait]:
    """Return the traits that follow from an algorithm's class."""
    overrides = partial(overrides_method, kind)
    renewals = (("learn", "renew_device_state"), ("receive", "renew_edge_state"))
    traits = {
        AlgorithmTrait.NO_PLAIN_SIGNS: not kind.sign_votes,
        AlgorithmTrait.NO_SHARED_NOISE: kind.sign_votes and kind is not HierSignSGD,
        AlgorithmTrait.MEASURES_DEVICES: overrides("measure_device"),
        AlgorithmTrait.NEEDS_AVERAGE: issubclass(kind, RoundOpening) or overrides("learn"),
        AlgorithmTrait.NEEDS_EQUAL_STEPS: not kind.counts_steps or overrides("learn"),
        AlgorithmTrait.NO_RENEWAL: any(overrides(a) and not overrides(b) for a, b in renewals),
        AlgorithmTrait.NO_FLOAT_MEAN: not kind.over_the_air,
        AlgorithmTrait.COMMON_SCALES: kind in SECURE_SUM_VARIANTS,
        AlgorithmTrait.TALLY_REPORTS: kind.uplink_kind == "tally",
        AlgorithmTrait.NO_TALLY_REPORTS: kind.uplink != "tally",
        AlgorithmTrait.NO_RESIDUAL: kind.uplink_kind == "unbiased",
    }
    return frozenset(trait for trait, has_it in traits.items() if has_it)


def find_instance_traits(algorithm: Algorithm) -> frozenset[AlgorithmTrait]:
    """Return the traits in `OPTION_TRAITS` that an algorithm has with its options."""
    round_ = algorithm.edge_round(algorithm.edge_state(), [1])
    has_variant = type(algorithm) in SECURE_SUM_VARIANTS
    traits = {
        AlgorithmTrait.SINGLE_BALLOTS: not has_variant and needs_single_ballots(algorithm),
        AlgorithmTrait.NO_PLAIN_MAJORITY: not isinstance(round_, MajorityVote),
        AlgorithmTrait.CODED_BALLOTS: algorithm.ballot_format is None,
    }
    return frozenset(trait for trait, has_it in traits.items() if has_it)
