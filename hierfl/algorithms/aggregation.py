"""How an edge combines its devices' scaled signs S_k b_k into one vector.

The methods differ in how much a device with wrong or very large vectors can change the result:

    mean      the plain mean; a device with large scales can move the cluster arbitrarily far
    clip      the mean, with each S_k clipped at 4 times the median of the cluster's scales
    clip-norm the mean, with the norm of each S_k clipped at 4 times the cluster's median norm
    median    the coordinate-wise median of the S_k b_k; fewer than half of the devices cannot move
              it out of the range of the others' values
    nearest   the median after each S_k b_k was replaced by the mean of its nearest neighbours,
              which are more than half of the devices
    trust     clip, without the devices that were opposed to most others in the steps so far,
              measured along the changes of the global model (see `numerics.agreement`)

The default, `auto`, is `clip` where strangers can join, and otherwise `mean`. No limit can spare
all honest devices: at the optimum, a device whose data differ from the others' sends the negated
sum of their vectors, just as a device does that wants to stop the training. `clip` also cuts the
coordinates in which one device alone has large gradients, as for a class that only it has.
`clip-norm` keeps these, but lets a dishonest device put its whole norm into a few coordinates.
`trust` uses a device's history and not only its last ballot, so it rarely leaves out an honest one.
`median` (Yin et al. 2018, arXiv 1803.01498) removes what only one device has. `nearest` (Allouah et
al. 2023, arXiv 2302.01772) first mixes what only one device has into the vectors of the neighbours.

The mean of `auto` shrinks only ballots that are far beyond those of honest devices, as from inputs
in another unit; see `outliers`. This guards against a mistake, not against an attack.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np

from hierfl.algorithms import options
from hierfl.algorithms.base import Settings, State, Step
from hierfl.algorithms.mean import MAX_BALLOT_MAGNITUDE
from hierfl.errors import PayloadError
from hierfl.numerics import agreement, robust, signs
from hierfl.numerics.buffers import Vector, iter_blocks

log = logging.getLogger(__name__)

AGGREGATION_METHODS = ("clip", "trust", "median", "nearest", "mean", "clip-norm")
"""The methods that `algorithm.options.aggregation` can name."""

DEFAULT_AGGREGATION = "auto"

ROBUST_AGGREGATORS = {
    "median": robust.compute_column_median,
    "nearest": robust.compute_nearest_neighbor_median,
}

CLIP_FACTOR = 4.0
"""Scales, or their norms, are clipped at this multiple of the cluster's median."""

BLOCK_COORDINATES = 1 << 16
"""The coordinates that an edge processes at a time, so that it needs no temporary whole vectors."""

SliceReader = Callable[[slice], np.ndarray]
"""Returns a slice of a vector, float32, that need not exist as a whole."""


@dataclass(frozen=True)
class BallotAggregator:
    """Combines the devices' scaled signs at an edge, by a mean or a robust method.

    Attributes:
        method: one of `AGGREGATION_METHODS`.
        shrinks_outliers: whether an edge applies the factors of `outliers` first.

    Raises:
        ConfigError: if there is no such method.
    """

    method: str
    shrinks_outliers: bool = False

    def __post_init__(self) -> None:
        options.check_choice("aggregation", self.method, AGGREGATION_METHODS)

    @classmethod
    def choose(cls, option: str, settings: Settings) -> BallotAggregator:
        """Return the aggregator for a value of `algorithm.options.aggregation`."""
        if option != DEFAULT_AGGREGATION:
            options.check_choice("aggregation", option, (DEFAULT_AGGREGATION, *AGGREGATION_METHODS))
            return cls(option)
        if settings.admits_strangers:
            return cls("clip")
        return cls("mean", shrinks_outliers=True)

    @property
    def weights_late_ballots(self) -> bool:
        """Whether one ballot may stand for several steps.

        A median has no weights. `trust` judges a device by many ballots, so a few heavy ones would
        escape it.
        """
        return self.takes_mean and self.method != "trust"

    @property
    def takes_mean(self) -> bool:
        """Whether `combine_vectors` is known to be a weighted mean; a subclass may replace it."""
        return type(self) is BallotAggregator and self.method not in ROBUST_AGGREGATORS

    def clip_scales(self, scales: Sequence[np.ndarray]) -> list[np.ndarray]:
        """Return the devices' scales, float32[n] each, clipped if the method does that."""
        if self.method == "clip-norm":
            return robust.clip_norms_to_median_multiple(scales, CLIP_FACTOR)
        if self.method not in ("clip", "trust"):
            return list(scales)
        return robust.clip_to_median_multiple(scales, CLIP_FACTOR)

    def clip_scale_readers(self, d: int, scales: Sequence[SliceReader]) -> list[SliceReader]:
        """Clip the devices' scales as `clip_scales` does, with at most one d-vector in memory."""
        if self.method == "clip-norm":
            wholes = (read(slice(0, d)) for read in scales)
            factors = robust.compute_norm_factors(wholes, CLIP_FACTOR)
            return [partial(read_scaled, *pair) for pair in zip(scales, factors, strict=True)]
        if self.method not in ("clip", "trust") or len(scales) == 1:
            return list(scales)
        limit = compute_median_of_readers(d, scales)
        robust.scale_median_to_limit(limit, CLIP_FACTOR)

        def is_clipped(read: SliceReader) -> bool:
            return any(
                (read(block) > limit[block]).any() for block in iter_blocks(d, BLOCK_COORDINATES)
            )

        return [
            partial(_read_limited, read, limit) if is_clipped(read) else read for read in scales
        ]

    def initial_edge_state(self) -> State:
        """Return the arrays that the method `trust` keeps at an edge; {} for other methods.

        `direction` has the packed signs of the global model's last change; it is empty before the
        first change. `products` and `squares`, float64[K, K] for K devices, are sums over the steps
        of `agreement.compute_pair_products` and of its squares. `opposed`, bool[K], marks the
        devices that are left out. K is 0 before the first step.
        """
        if self.method != "trust":
            return {}
        return {"direction": np.zeros(0, np.uint8), **_make_empty_trust_state(0)}

    def record_base_change(self, state: State, change: np.ndarray) -> None:
        """Store the signs of the global model's last change, if the method is `trust`."""
        if self.method == "trust":
            state["direction"] = signs.pack(change)

    def select_trusted_devices(
        self,
        state: State,
        cluster_size: int,
        d: int,
        vectors: Mapping[int, Callable[[slice], np.ndarray]],
        at: Step,
    ) -> list[int]:
        """Return the devices whose ballots count in a step, in the order of their positions.

        Only `trust` leaves devices out. The edge logs when it starts to leave out a device.

        Args:
            state: the edge's state; the step is added to it.
            cluster_size: K, the number of devices in the cluster.
            d: the number of coordinates.
            vectors: as in `combine_vectors`, by position.
            at: the step.
        """
        devices = sorted(vectors)
        if self.method != "trust" or not state["direction"].size:
            return devices
        if len(state["products"]) != cluster_size:
            state.update(_make_empty_trust_state(cluster_size))
        products = agreement.compute_pair_products(
            agreement.compute_sign_agreement(d, [vectors[k] for k in devices], state["direction"])
        )
        pairs = np.ix_(devices, devices)
        state["products"][pairs] += products
        state["squares"][pairs] += products**2
        previously_opposed = state["opposed"]
        state["opposed"] = agreement.find_opposed_devices(
            state["products"], state["squares"], previously_opposed
        )
        for k in np.flatnonzero(state["opposed"] & ~previously_opposed):
            log.warning(
                "%s, round %d: device %d of %d is opposed to most others and is left out",
                at.node,
                at.round,
                k + 1,
                cluster_size,
            )
        # A step needs at least one ballot, even if all of its voters are distrusted.
        return [k for k in devices if not state["opposed"][k]] or devices

    def combine_vectors(
        self, d: int, weights: Sequence[float], vectors: Sequence[Callable[[slice], np.ndarray]]
    ) -> Vector:
        """Combine the devices' vectors into one, float32[d].

        Args:
            d: the number of coordinates.
            weights: the devices' weights, with sum 1; `median` and `nearest` ignore them.
            vectors: one function per device, in the order of their positions. It returns the
                coordinates of a slice that begins at a multiple of 8.
        """
        if robust_mean := ROBUST_AGGREGATORS.get(self.method):
            return robust_mean(d, lambda block: np.stack([vector(block) for vector in vectors]))
        mean = np.zeros(d, np.float32)
        for block in iter_blocks(d, BLOCK_COORDINATES):
            for weight, vector in zip(weights, vectors, strict=True):
                mean[block] += np.float32(weight) * vector(block)
        return mean


def compute_median_of_readers(d: int, vectors: Sequence[SliceReader]) -> Vector:
    """Return the element-wise median of vectors, float32[d]."""
    return robust.compute_column_median(
        d, lambda block: np.stack([read(block) for read in vectors])
    )


def read_scaled(read: SliceReader, factor: np.float32, block: slice) -> Vector:
    """Return a slice of a vector times a factor."""
    return read(block) * factor


def _read_limited(read: SliceReader, limit: Vector, block: slice) -> Vector:
    limited: Vector = np.minimum(read(block), limit[block])
    return limited


def _make_empty_trust_state(cluster_size: int) -> State:
    """Return the state of `trust` before the first step of a cluster."""
    return {
        "products": np.zeros((cluster_size, cluster_size)),
        "squares": np.zeros((cluster_size, cluster_size)),
        "opposed": np.zeros(cluster_size, np.bool_),
    }


def check_scales(scales: np.ndarray) -> np.ndarray:
    """Check the magnitudes (scales) that a device sends beside its signs, and return them.

    Raises:
        PayloadError: if a scale is larger than `MAX_BALLOT_MAGNITUDE`.
    """
    if scales.max(initial=0) > MAX_BALLOT_MAGNITUDE:
        raise PayloadError(f"a ballot with scales above {MAX_BALLOT_MAGNITUDE:g}")
    return scales
