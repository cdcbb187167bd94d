"""EF-Lion: signs with error feedback from the devices, a drift-corrected Lion step at the edge.

Device k, with residual e:      e += (K n_k / n_q) g_k;   in a round's first step: compute S(|e|);
                                ballot b = sign(e);       e -= S b
Edge q, with m, C_q, C:         u = mean_k S_k b_k, or another method of `aggregation`
                                u' = u + G (C - C_q),  G = 1 / (1 + 20 T lr)
                                v = sign(0.9 m + 0.1 u'), the decision;   m <- 0.95 m + 0.05 u'
at its round's end:             the tally of v, and  delta = Q4(P (mean u - C_q));   C_q += delta
Cloud:                          change = -lr sum_q p_q tally_q;   edges add Q4(mean_q C_q - C) to C

The estimate C - C_q of a cluster's drift is one round old. If a round can move a coordinate far (by
up to T lr), the full correction overshoots, so it is multiplied by G. As the learning rate falls, G
approaches 1 and the drift is removed completely. P is the share of the cluster's devices that take
part in a round: C_q is a mean over the devices of about the last 1 / P rounds, as in SCAFFOLD.
mean_q C_q is the sum of all weighted deltas. This needs constant weights, so an edge is weighted by
all its samples, not by those that took part. If the weights change, because devices have moved or
nodes are missing, the edges send Q4 of their whole new C_q, and the cloud forms the mean anew.

If late ballots count, a device has a ballot only in some steps. Then u is sum_k a_k S_k b_k / K,
with the weights a_k of `late_ballots`, and S_k is clipped before it is weighted.

The scales S are sent once per round, and again after missed steps. The Lion step is from Chen et
al. 2023 (arXiv 2302.06675). The correction is SCAFFOLD's (arXiv 1910.06378), applied between
edges, with quantized messages; `region_drift` extends it to regions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, ClassVar, override

import numpy as np

from hierfl.algorithms import options
from hierfl.algorithms.aggregation import (
    DEFAULT_AGGREGATION,
    BallotAggregator,
    SliceReader,
    compute_median_of_readers,
    read_scaled,
)
from hierfl.algorithms.base import (
    Algorithm,
    Change,
    EdgeRound,
    PayloadLengths,
    Settings,
    State,
    Step,
    WeightedReport,
)
from hierfl.algorithms.hier_signsgd import TallyRound
from hierfl.algorithms.mean import MAX_BALLOT_MAGNITUDE, sum_weighted_reports
from hierfl.algorithms.outliers import OutlierLimiter
from hierfl.algorithms.scaled_signs_mean import ScaledSignsMean
from hierfl.codecs import Codec, Float32, Rounding, Sign
from hierfl.codecs.scales import FactoredScales, ScalesCodec
from hierfl.errors import PayloadError
from hierfl.numerics import signs, tally
from hierfl.numerics.accelerator import iter_cache_blocks, move_to_device_of
from hierfl.numerics.layout import Layout

DRIFT_CORRECTION_DAMPING = np.float32(20)

MAX_EXPANDED_SCALES = 1 << 22
"""Up to this number for all devices together, an edge keeps the scales of single coordinates.
Beyond it, each step computes them from the row and column means."""


def compute_correction_gain(steps: int, lr: np.float32) -> np.float32:
    """Return G, the factor of a drift correction that is renewed after `steps` steps."""
    return 1 / (1 + DRIFT_CORRECTION_DAMPING * np.float32(steps) * lr)


class EFLion(Algorithm):
    """Signs with error feedback; edges compute a drift-corrected Lion step from the ballots.

    A ballot has ceil(d/8) bytes, and in a round's first step also the scales.

    A decision has ceil(d/8) bytes. A report has the exact tally and the change of the edge's
    control variate.

    `algorithm.options`: `aggregation` (default auto) is the method that combines the S_k b_k (see
    `aggregation`). `correction_bits` (1 to 8, default 4) are the bits per coordinate of Q4; 1 means
    signs with a scale per tensor. `algorithm.momentum` and `algorithm.tie` are ignored.

    Raises:
        ConfigError: if an option is unknown or out of range.
    """

    lr: ClassVar[Mapping[str, float]] = {"default": 0.0015}
    ballot_format = "signs"
    even_steps = True
    counts_steps = True
    option_defaults: ClassVar[Mapping[str, Any]] = {
        "aggregation": DEFAULT_AGGREGATION,
        "correction_bits": 4,
    }
    beta_1: ClassVar[np.float32] = np.float32(0.9)
    """The momentum's share in a step's direction."""
    beta_2: ClassVar[np.float32] = np.float32(0.95)
    """The share of the momentum that stays after a step."""

    def __init__(self, layout: Layout, settings: Settings) -> None:
        super().__init__(layout, settings)
        self.scales_codec = ScalesCodec(layout)
        bits = self.options["correction_bits"]
        options.check_range("correction_bits", bits, 1, 8)
        self.control_variate_codec: Codec = (
            Sign(layout) if bits == 1 else Rounding(layout, bits=bits)
        )
        self.aggregation = BallotAggregator.choose(self.options["aggregation"], settings)

    # -- device ----------------------------------------------------------------------------------

    @override
    def device_state(self) -> State:
        """Return a zero error-feedback residual, and zero scales of its signs, float32[d]."""
        d = self.layout.d
        return {"residual": np.zeros(d, np.float32), "scales": np.zeros(d, np.float32)}

    @override
    def ballot(self, state: State, gradient: np.ndarray, at: Step) -> bytes:
        """Add the gradient to the error-feedback residual, and return its packed signs.

        In the device's first ballot of a round, the signs are preceded by the scales (magnitudes)
        that its signs stand for in the whole round.
        """
        residual = state["residual"]
        weight = np.float32(at.weight)
        for block in iter_cache_blocks(residual):
            part = residual[block]
            part += gradient[block] if weight == 1 else weight * gradient[block]
        scales_payload, scales = self.choose_scales(state, at)
        bits = at.signs(residual)
        for block in iter_cache_blocks(residual):
            sent = move_to_device_of(residual, signs.unpack_block(bits, block))
            sent *= scales[block]
            part = residual[block]
            part -= sent
        return scales_payload + bits.tobytes()

    def choose_scales(self, state: State, at: Step) -> tuple[bytes, np.ndarray]:
        """Return the payload of a ballot's scales if they are new, and the scales, float32[d]."""
        if at.step != at.first_step:
            return b"", state["scales"]
        payload, state["scales"] = self.compute_scales(state["residual"])
        return payload, state["scales"]

    def compute_scales(self, residual: np.ndarray) -> tuple[bytes, np.ndarray]:
        """Return the payload of a residual's scales, and the scales that the edge decodes."""
        payload = self.scales_codec.encode(abs(residual))
        return payload, move_to_device_of(residual, self.scales_codec.decode(payload))

    @override
    def apply(self, weights: np.ndarray, decision: bytes, at: Step) -> None:
        """Move every weight by lr against its sign in the edge's decision (a Lion step)."""
        signs.apply_sign_step(weights, decision, at.lr)

    # -- edge ------------------------------------------------------------------------------------

    @override
    def edge_state(self) -> State:
        """Return zeros for the Lion momentum and SCAFFOLD's control variates: own and global."""
        d = self.layout.d
        state = {name: np.zeros(d, np.float32) for name in ("momentum", "own", "common")}
        return {**state, **self.aggregation.initial_edge_state()}

    @override
    def edge_round(self, state: State, examples: Sequence[int]) -> EdgeRound:
        """Start a round at an edge, which collects scaled signs and takes Lion steps."""
        return EFLionRound(self, state, examples)

    def shape_direction(self, direction: np.ndarray) -> None:
        """Change a step's direction, float32[d], before its signs are taken; Lion does not."""

    @override
    def observe(self, state: State, change: np.ndarray) -> None:
        """Record the direction of the global model's change, for the `trust` aggregation."""
        self.aggregation.record_base_change(state, change)

    @override
    def receive(self, state: State, payload: bytes) -> None:
        """Add the cloud's payload to the global control variate C."""
        state["common"] += self.control_variate_codec.decode(payload)

    @override
    def receive_all(self, state: State, payload: bytes) -> None:
        """Replace the global control variate C with the cloud's float32 payload."""
        state["common"] = Float32(self.layout).decode(payload).copy()

    @override
    def renew_edge_state(self, state: State) -> None:
        """Reset the edge's momentum and its own control variate; the global one stays."""
        state.update(self.edge_state(), common=state["common"])

    # -- cloud -----------------------------------------------------------------------------------

    @override
    def cloud_state(self) -> State:
        """Return zeros for the global control variate: as the edges have it, and exact."""
        d = self.layout.d
        state: State = {"common": np.zeros(d, np.float32), "mean": np.zeros(d)}
        if self.settings.corrects_regions:
            state["level"] = np.zeros(d, np.float32)  # M of `region_drift`
        return state

    @override
    def change(self, state: State, reports: Sequence[WeightedReport], at: Step) -> Change:
        """Return -lr times the weighted mean of the edges' tallies (sums of sign decisions).

        The payload for the edges moves the global control variate towards the mean of the edges'
        own control variates.
        """
        d = self.layout.d
        steps = [report.steps or self.settings.steps for report in reports]
        tallies = []
        deltas = []
        for report, report_steps in zip(reports, steps, strict=True):
            size = tally.count_tally_bytes(d, report_steps, held=False)
            tally.check_tally(report.payload[:size], d, report_steps)  # before the state changes
            tallies.append((report.share, report.payload[:size]))
            deltas.append(WeightedReport(report.weight, report.payload[size:]))
        blocks = self._sum_deltas(deltas)
        if at.regrouped:
            state["mean"][:] = 0
        for block, mean_delta in blocks:
            state["mean"][block] += mean_delta
        # With regions, the target depends on other tiers, too.
        edges = b"" if self.settings.corrects_regions else self.move_common(state, state["mean"])
        # Last, so that this vector and the vectors of `move_common` never exist together.
        return Change(tally.sum_weighted_tallies(tallies, -float(at.lr), d, steps), edges)

    def _sum_deltas(self, deltas: Sequence[WeightedReport]) -> Iterator[tuple[slice, np.ndarray]]:
        """Return the weighted sum in slices of float64; raise PayloadError before the first."""
        codec = self.control_variate_codec
        if type(codec) is not Rounding:
            return iter([(slice(None), sum_weighted_reports(deltas, codec.decode, self.layout.d))])

        def add(*parts: tuple[slice, np.ndarray]) -> tuple[slice, np.ndarray]:
            total = np.zeros(parts[0][1].size)
            for delta, (_, values) in zip(deltas, parts, strict=True):
                total += delta.share * values
            return parts[0][0], total

        decoded = [codec.decode_blocks(delta.payload) for delta in deltas]
        return (add(*parts) for parts in zip(*decoded, strict=True))

    def move_common(self, state: State, target: np.ndarray) -> bytes:
        """Move the global control variate towards `target`, [d]; return the payload for edges."""
        difference = np.subtract(target, state["common"], out=np.empty_like(state["common"]))
        payload = self.control_variate_codec.encode(difference)
        del difference  # its memory is needed for decoding
        state["common"] += self.control_variate_codec.decode(payload)
        return payload

    @override
    def all_for_edges(self, state: State) -> bytes:
        """Return the global control variate C as float32 bytes; empty while it is all zeros."""
        common = state["common"]
        return Float32(self.layout).encode(common) if common.any() else b""

    @override
    def sizes(self) -> PayloadLengths:
        """Return the usual bytes of a device's vote, the edge's reply and its result of a round."""
        d = self.layout.d
        size = signs.count_packed_bytes(self.layout.d)
        control = self.control_variate_codec.sizes().most
        report = tally.count_tally_bytes(d, self.settings.steps, held=False) + control
        return PayloadLengths(size, size, report, scales=self.scales_codec.size, edges=control)


class EFLionRound(TallyRound):
    """One round of `ef-lion` at an edge; scaled signs are summed in the devices' order."""

    def __init__(self, algorithm: EFLion, state: State, examples: Sequence[int]) -> None:
        super().__init__(algorithm.layout.d, state)
        self._algorithm = algorithm
        self._cluster_size = len(examples)
        self._outlier_limiter = OutlierLimiter(examples)
        if algorithm.aggregation.weights_late_ballots:
            self.late_ballot_rule = "weighted"
        self._scales: dict[int, FactoredScales] = {}
        self._clipped_scales: dict[int, SliceReader] = {}
        self._median_scales: SliceReader | None = None
        self._ballots: dict[int, np.ndarray] = {}
        self._last_trusted: list[int] = []  # the devices whose ballots made the last step's mean
        self._early_mean: ScaledSignsMean | None = None  # see `prepare_step`
        self._sum_of_means = np.zeros(self._d, np.float32)

    @override
    def prepare_step(self, at: Step, ballots: int) -> None:
        """Add this step's ballots as they arrive, if the last step had those of all devices.

        If other devices vote than in the last step, `combine` starts anew.
        """
        devices = self._last_trusted
        if devices and devices == sorted(self._scales) and self._algorithm.aggregation.takes_mean:
            self._early_mean = ScaledSignsMean(self._d, devices, self._get_clipped_scales)

    @override
    def add(self, device: int, ballot: bytes) -> None:
        """Store a device's signs for this step, and the magnitudes sent with its first step."""
        scales = self._algorithm.scales_codec
        d = self._algorithm.layout.d
        scales_bytes = len(ballot) - signs.count_packed_bytes(d)
        bits = signs.check_packed_bits(ballot[max(scales_bytes, 0) :], d)
        if scales_bytes or device in self._ballots:
            self._early_mean = None  # what it has added may not hold any more
        if scales_bytes:
            limit = float(MAX_BALLOT_MAGNITUDE)
            self._scales[device] = scales.decode_factors(ballot[:scales_bytes], limit)
            self._forget_derived_scales()
        elif not self._scales:
            raise PayloadError("a first ballot without scales")
        self._ballots[device] = bits
        if self._early_mean is not None:
            self._early_mean.add_ballots(self._ballots)

    def combine(self, at: Step) -> np.ndarray:
        """Combine the devices' scaled signs by the `aggregation` method into one float32[d]."""
        state = self._state
        d = self._algorithm.layout.d
        aggregation = self._algorithm.aggregation
        vectors = {device: self._make_scaled_signs_reader(device) for device in self._ballots}
        trusted = aggregation.select_trusted_devices(state, self._cluster_size, d, vectors, at)
        if at.ballot_weights:
            shares = [at.ballot_weights[k] / len(at.ballot_weights) for k in trusted]
            mean = aggregation.combine_vectors(d, shares, [vectors[k] for k in trusted])
        elif aggregation.takes_mean:
            mean = self._complete_mean(trusted)
        else:
            shares = [1 / len(trusted)] * len(trusted)
            mean = aggregation.combine_vectors(d, shares, [vectors[k] for k in trusted])
        self._last_trusted = trusted
        self._early_mean = None
        self._ballots.clear()
        return mean

    def _complete_mean(self, devices: list[int]) -> np.ndarray:
        """Return the mean of the devices' S_k b_k in this step, float32[d]."""
        if self._early_mean is not None and self._early_mean.devices != devices:
            self._early_mean = None
        mean = self._early_mean or ScaledSignsMean(self._d, devices, self._get_clipped_scales)
        mean.add_ballots(self._ballots)
        return mean.vector

    @override
    def decide(self, at: Step) -> bytes:
        """Return the packed signs that the devices apply in this step, and update the momentum.

        The mean of the ballots is corrected for this cluster's drift from the other clusters, then
        mixed with the momentum as in the Lion optimizer.
        """
        state = self._state
        mean = self.combine(at)
        steps = max(self._algorithm.settings.steps, at.step)  # with `round_time` there may be more
        gain = compute_correction_gain(steps, at.lr)
        beta_1, beta_2 = self._algorithm.beta_1, self._algorithm.beta_2
        # In place where possible, since all devices wait for this loop.
        for block in iter_cache_blocks(mean):
            part = mean[block]
            self._sum_of_means[block] += part
            corrected = state["common"][block] - state["own"][block]
            corrected *= gain
            corrected += part
            momentum = state["momentum"][block]
            direction = np.multiply(beta_1, momentum, out=part)
            direction += (1 - beta_1) * corrected
            momentum *= beta_2
            corrected *= 1 - beta_2
            momentum += corrected
        self._algorithm.shape_direction(mean)
        bits = at.signs(mean)
        self._tally.add(bits)
        return bits.tobytes()

    def _make_scaled_signs_reader(self, device: int) -> Callable[[slice], np.ndarray]:
        """Return a function that computes S_k b_k for a slice."""
        scales = self._get_clipped_scales(device)
        bits = self._ballots[device]

        def vector(block: slice) -> np.ndarray:
            scaled = signs.unpack_block(bits, block)
            scaled *= scales(block)
            return scaled

        return vector

    def _get_clipped_scales(self, device: int) -> SliceReader:
        """Return a device's scales, after clipping.

        A device whose first ballot arrived too late has the median of the cluster's scales.
        """
        d = self._d
        if device not in self._scales:
            if self._median_scales is None:
                median = compute_median_of_readers(d, self._shrink_outliers())
                self._median_scales = median.__getitem__
            return self._median_scales
        if not self._clipped_scales:
            clipped = self._algorithm.aggregation.clip_scale_readers(d, self._shrink_outliers())
            if d * len(clipped) <= MAX_EXPANDED_SCALES:
                clipped = [read(slice(0, d)).__getitem__ for read in clipped]
            self._clipped_scales = dict(zip(self._scales, clipped, strict=True))
        return self._clipped_scales[device]

    def _shrink_outliers(self) -> list[SliceReader]:
        """Return the scales in the order of `_scales`, with those of outliers at the usual size."""
        factors = {}
        if self._algorithm.aggregation.shrinks_outliers:
            sizes = {device: scales.largest for device, scales in self._scales.items()}
            factors = self._outlier_limiter.compute_factors(sizes, is_weighted=True)
        return [
            partial(read_scaled, scales, factors[device]) if device in factors else scales
            for device, scales in self._scales.items()
        ]

    def _forget_derived_scales(self) -> None:
        self._clipped_scales.clear()
        self._median_scales = None
        self._early_mean = None
        self._last_trusted = []

    @override
    def report(self, at: Step) -> bytes:
        """Update the edge's control variate, and return the payload for the cloud.

        The payload has the tally (the sum of the round's sign decisions), then the control
        variate's change.
        """
        state = self._state
        algorithm = self._algorithm
        # The link refers to this object until the next round's steps, so its vectors are freed now.
        self._forget_derived_scales()
        control_variate_error, self._sum_of_means = self._sum_of_means, np.zeros(0, np.float32)
        control_variate_error /= np.float32(self._tally.steps)
        control_variate_error -= state["own"]
        control_variate_error *= np.float32(algorithm.settings.participation)
        if at.regrouped:
            control_variate_error += state["own"]
            state["own"][:] = 0
        delta = algorithm.control_variate_codec.encode(control_variate_error)
        del control_variate_error
        state["own"] += algorithm.control_variate_codec.decode(delta)
        return super().report(at) + delta
