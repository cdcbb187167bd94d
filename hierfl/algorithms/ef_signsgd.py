"""EF-SignSGD for a hierarchy: signs with a scale per tensor, and error feedback on every link.

Let S(x) = mean |x| sign(x) per tensor (1 bit per coordinate and 4 bytes per tensor). A_k is the
mean over devices, weighted by samples, or another method of `aggregation`. In round t at edge q,
step s:

    device k:   e_k += g_k;                         ballot S(e_k);       e_k -= S(e_k)
    edge q:     e_q += A_k S(e_k);                  decision v = S(e_q); e_q -= v
    all in q:   w <- w - lr v

and at the round's end:

    edge q:     r_q += sum_s v;   report Q(r_q);   r_q -= Q(r_q)
    cloud:      change = -lr sum_q p_q Q(r_q)

Q is any codec, by default qsgd with 4 bits. With Q = S, the unreported part r_q becomes as large as
the reports, and the global model lags behind if the clusters have different data.

With a `fraction` below 1, a ballot has only the signs of this share of the coordinates, those with
the largest |e_k|, and a scale per tensor for them. The edge's decision is still S.

Error feedback (Karimireddy et al. 2019, arXiv 1901.09847) at both ends of a link is Algorithm 1 of
Zheng et al. 2019 (arXiv 1905.10936). This algorithm has a third residual between the edges and the
cloud, and the downlink has its own. There is no momentum, because the residuals average gradients.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, override

import numpy as np

from hierfl.algorithms import options
from hierfl.algorithms.aggregation import (
    DEFAULT_AGGREGATION,
    ROBUST_AGGREGATORS,
    BallotAggregator,
    check_scales,
)
from hierfl.algorithms.base import (
    BallotFormat,
    EdgeRound,
    PayloadLengths,
    Settings,
    State,
    Step,
    count_local_steps,
)
from hierfl.algorithms.mean import AveragingAlgorithm, AveragingRound, compute_ballot_shares
from hierfl.algorithms.outliers import OutlierLimiter
from hierfl.codecs import FactoredSign, Qsgd, Sign, TopKSign, error_feedback
from hierfl.errors import ConfigError
from hierfl.numerics.layout import Layout


class EFSignSGD(AveragingAlgorithm):
    """Signs with a scale per tensor, and error feedback at devices and edges.

    A ballot and a decision have ceil(d/8) bytes plus 4 bytes per tensor.

    `algorithm.options`: `aggregation` (default auto) is the method that combines the devices'
    vectors (see `aggregation`). `fraction` (default 1) is the share of coordinates in a ballot.
    `algorithm.momentum` and `algorithm.tie` are ignored.

    Raises:
        ConfigError: if an option is unknown or out of range.
    """

    lr: ClassVar[Mapping[str, float]] = {"default": 0.5}
    uplink = "qsgd"
    ballot_format: BallotFormat | None = "signs"
    option_defaults: ClassVar[Mapping[str, Any]] = {
        "aggregation": DEFAULT_AGGREGATION,
        "fraction": 1.0,
    }
    """The options with their defaults."""

    def __init__(self, layout: Layout, settings: Settings) -> None:
        super().__init__(layout, settings)
        self.codec = self.make_codec(layout)
        option_values = self.options
        options.check_range("fraction", option_values["fraction"], 1e-6, 1.0)
        is_sparse = option_values["fraction"] < 1
        if is_sparse and option_values["aggregation"] in ROBUST_AGGREGATORS:
            raise ConfigError(
                "algorithm.options.aggregation",
                f"should not be {option_values['aggregation']} with a fraction below 1: "
                "most ballots lack a given coordinate, so its median would be 0",
            )
        if is_sparse:
            self.ballot_format = None
        self.ballot_codec = (
            TopKSign(layout, fraction=option_values["fraction"]) if is_sparse else self.codec
        )
        self.aggregation = BallotAggregator.choose(option_values["aggregation"], settings)
        self.report_codec = settings.uplink or Qsgd(layout)

    def make_codec(self, layout: Layout) -> Sign | FactoredSign:
        """Return the codec S of decisions and dense ballots: signs with one scale per tensor."""
        return Sign(layout)

    # -- device ----------------------------------------------------------------------------------

    @override
    def device_state(self) -> State:
        """Return a zero error-feedback residual (what compression has left out), float32[d]."""
        return {"residual": np.zeros(self.layout.d, np.float32)}

    @override
    def ballot(self, state: State, gradient: np.ndarray, at: Step) -> bytes:
        """Add the gradient to the error-feedback residual, and return its scaled signs.

        With a `fraction` below 1, only the signs of the largest coordinates are sent.
        """
        state["residual"] += gradient
        return error_feedback.encode_residual(self.ballot_codec, state["residual"])[0]

    @override
    def apply(self, weights: np.ndarray, decision: bytes, at: Step) -> None:
        """Subtract lr times the edge's decision (scaled signs) from the weights."""
        weights -= at.lr * self.codec.decode(decision)

    # -- edge ------------------------------------------------------------------------------------

    @override
    def edge_state(self) -> State:
        """Return zero error-feedback residuals for the links to the devices and to the cloud."""
        return self._make_edge_state("residual", "unreported")

    def _make_edge_state(self, *names: str) -> State:
        vectors = {name: np.zeros(self.layout.d, np.float32) for name in names}
        return {**vectors, **self.aggregation.initial_edge_state()}

    @override
    def edge_round(self, state: State, examples: Sequence[int]) -> EdgeRound:
        """Return an edge's aggregator for one round, which weights devices by sample count."""
        return EFSignRound(self, state, examples)

    @override
    def observe(self, state: State, change: np.ndarray) -> None:
        """Record the direction of the global model's change, for the `trust` aggregation."""
        self.aggregation.record_base_change(state, change)

    @override
    def sizes(self) -> PayloadLengths:
        """Return the bytes of a device's vote, the edge's reply and its result of a round."""
        return PayloadLengths(
            ballot=self.ballot_codec.sizes().most,
            decision=self.codec.sizes().most,
            report=self.report_codec.sizes().most,
        )


class EFSignRound(AveragingRound):
    """One round of `ef-signsgd` at an edge: combines scaled signs and compresses them again."""

    def __init__(self, algorithm: EFSignSGD, state: State, examples: Sequence[int]) -> None:
        super().__init__(algorithm, state)
        self._algorithm = algorithm
        self._examples = examples
        self._outlier_limiter = OutlierLimiter(examples)
        self._ballots: dict[int, tuple[np.ndarray, Any]] = {}
        if algorithm.aggregation.weights_late_ballots and count_local_steps(algorithm) == 1:
            self.late_ballot_rule = "held"

    @override
    def add(self, device: int, ballot: bytes) -> None:
        """Store a device's ballot (its scaled signs) until the step is closed.

        Raises:
            PayloadError: if the bytes are not a ballot or a scale is too large.
        """
        scales, signs = self._algorithm.ballot_codec.split(ballot)
        self._ballots[device] = check_scales(scales), signs

    def combine(self, at: Step) -> np.ndarray:
        """Aggregate the devices' updates of this step into one vector, float32[d], and reset."""
        codec = self._algorithm.ballot_codec
        aggregation = self._algorithm.aggregation
        devices = sorted(self._ballots)
        sent = {k: self._ballots[k][0] for k in devices}
        if aggregation.shrinks_outliers:
            sizes = {k: float(scale.max(initial=0)) for k, scale in sent.items()}
            for k, factor in self._outlier_limiter.compute_factors(sizes).items():
                sent[k] = sent[k] * factor
        scales = aggregation.clip_scales([*sent.values()])
        vectors = {
            k: codec.join(scale, self._ballots[k][1]).__getitem__
            for k, scale in zip(devices, scales, strict=True)
        }
        self._ballots.clear()
        d = self._algorithm.layout.d
        trusted = aggregation.select_trusted_devices(
            self._state, len(self._examples), d, vectors, at
        )
        weights = compute_ballot_shares(self._examples, trusted, at)
        return aggregation.combine_vectors(d, weights, [vectors[k] for k in trusted])

    @override
    def decide(self, at: Step) -> bytes:
        """Add the combined ballots to the edge's residual, and return its scaled signs S(e_q)."""
        self._state["residual"] += self.combine(at)
        payload, sent = error_feedback.encode_residual(
            self._algorithm.codec, self._state["residual"]
        )
        self._state["unreported"] += sent
        return payload
