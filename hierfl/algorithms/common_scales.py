"""Error feedback for edges that get only the sum of their devices' ballots.

Scaled signs cannot be added if each device has its own scales. With `secure-sum`, the scales S are
common to a cluster, and ballots are small integers. In a step, with the residual e of `ef-lion`,
`ef-signsgd` or `ef-fedavg`, to which a device adds as usual, but K n_k / n_q times as much:

    device k:   ballot q = round(e L / 4 S), limited to [-L, L];   e <- e - (4 S / L) q
    edge:       the mean of the ballots is (4 S / L) sum_k q / K

L is the largest for which the sum of the ballots has 8 bits. In a matrix, S_ij = r_i c_j / mean(c),
with the means r and c of the cluster's |e| over its rows and columns, as they were in the first
step of the round before. Devices send them in that step, and the edge gets their sum. In a device's
first round they are its own, and the edge takes their mean.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

import numpy as np

from hierfl.algorithms.base import Algorithm, EdgeRound, PayloadLengths, Settings, State, Step
from hierfl.algorithms.ef_fedavg import EFFedAvg, EFFedAvgRound
from hierfl.algorithms.ef_lion import EFLion, EFLionRound
from hierfl.algorithms.ef_signsgd import EFSignRound, EFSignSGD
from hierfl.algorithms.opening import NoOpening
from hierfl.codecs.scales import Means
from hierfl.errors import ConfigError, PayloadError
from hierfl.numerics.bit_planes import from_planes, to_planes
from hierfl.numerics.buffers import Bits
from hierfl.numerics.layout import Layout
from hierfl.numerics.signs import packed_size

MOST = 127
"""The largest sum of q."""

REACH = 4.0
"""The largest value in a ballot, as a multiple of the scale."""

UNIT = 2.0**-16
"""Means are sent in this unit, because the numbers beside a ballot have a fixed precision."""

F32, F64 = np.dtype("<f4"), np.dtype("<f8")


class Summed(Algorithm, NoOpening):
    """Makes ballots integers; it stands before an algorithm with error feedback in the bases.

    Attributes:
        common: the scales.
        levels: L.
    """

    rounds: ClassVar[type[SummedRound]]
    """The round of an edge."""

    def __init__(self, layout: Layout, settings: Settings) -> None:
        super().__init__(layout, settings)
        self.common = Means(layout)
        self.levels = max(1, MOST // max(1, settings.summed))
        if (method := settings.options.get("aggregation", "clip")) not in ("clip", "mean"):
            raise ConfigError(
                "algorithm.options.aggregation",
                f"should not be {method} with secure-sum: it compares the devices' ballots",
            )
        if settings.options.get("fraction", 1) != 1:
            raise ConfigError(
                "algorithm.options.fraction",
                "should be 1 with secure-sum: a masked ballot has all coordinates",
            )

    # -- device ----------------------------------------------------------------------------------

    def device_state(self) -> State:
        """Return also the means of the common scales; 0 before the first round."""
        return {**super().device_state(), "means": np.zeros(self.common.size, np.float32)}

    def accept(self, state: State, answer: bytes, at: Step) -> None:
        """Take the means of the common scales.

        Raises:
            PayloadError: if it is their number that is wrong.
        """
        if answer:
            if len(answer) != F32.itemsize * self.common.size:
                raise PayloadError(f"{len(answer)} bytes, but there are {self.common.size} means")
            state["means"] = np.frombuffer(answer, F32).astype(np.float32)

    def ballot(self, state: State, gradient: np.ndarray, at: Step) -> bytes:
        """Add the gradient to the residual, and return it rounded."""
        state["residual"] += np.float32(at.weight) * gradient
        return self.send(state, at)

    def send(self, state: State, at: Step) -> bytes:
        """Return the residual as a ballot, which is subtracted from it."""
        residual, head = state["residual"], b""
        measured = self.common.measure(np.abs(residual))
        if not state["means"].any():
            state["means"] = measured
        if at.step == 1:
            head = np.concatenate([state["means"], measured]).astype(F64).tobytes()
        scales = self.steps(state["means"])
        sent = np.zeros_like(residual)
        np.divide(residual, scales, out=sent, where=scales > 0)
        np.clip(np.rint(sent, out=sent), -self.levels, self.levels, out=sent)
        residual -= scales * sent
        integers = (sent + np.float32(self.levels)).astype(np.uint8)
        return to_planes(integers, self.sum_bits(1)).tobytes() + head

    def steps(self, means: np.ndarray) -> np.ndarray:
        """Return the value of an integer 1 in a ballot, 4 S / L, float32[d]."""
        return self.common.spread(means) * np.float32(REACH / self.levels)

    def integers(self, ballot: bytes) -> Sequence[Bits]:
        """Return q + L."""
        count, size = self.sum_bits(1), packed_size(self.layout.d)
        return list(np.frombuffer(ballot, np.uint8, count * size).reshape(count, size))

    def figures(self, ballot: bytes) -> np.ndarray:
        """Return the means of the scales in use, and those of the residual."""
        means = np.frombuffer(ballot, F64, -1, self.sum_bits(1) * packed_size(self.layout.d))
        return means / UNIT

    def sum_bits(self, ballots: int) -> int:
        """Return the bits of sums of integers up to 2 L."""
        return (2 * self.levels * ballots).bit_length()

    # -- edge ------------------------------------------------------------------------------------

    def edge_state(self) -> State:
        """Return also the means of the next round's scales."""
        return {**super().edge_state(), "means": np.zeros(self.common.size, np.float32)}

    def edge_round(self, state: State, examples: Sequence[int]) -> EdgeRound:
        """Start a round."""
        return self.rounds(self, state, examples)

    def sizes(self) -> PayloadLengths:
        """Return the usual lengths; the means are in a round's first ballot."""
        lengths: PayloadLengths = super().sizes()  # type: ignore[safe-super]
        return lengths._replace(scales=2 * F64.itemsize * self.common.size)


class SummedRound(EdgeRound):
    """One round at one edge; it stands before the round of an algorithm in the bases."""

    def __init__(self, algorithm: Summed, state: State, examples: Sequence[int]) -> None:
        super().__init__(algorithm, state, examples)  # type: ignore[call-arg]
        self._summed = algorithm
        self._edge = state
        self._told = state["means"].astype(F32).tobytes() if state["means"].any() else b""
        self._steps = np.zeros(0, np.float32)
        self._mean = np.zeros(0, np.float32)

    def greet(self) -> bytes:
        """Return the means of the round's scales; nothing before the first round."""
        return self._told

    def add_sum(self, planes: Sequence[Bits], ballots: int, figures: np.ndarray) -> None:
        """Compute the mean of the ballots."""
        algorithm = self._summed
        if figures.size:
            used, measured = np.split((figures * (UNIT / ballots)).astype(np.float32), 2)
            self._steps, self._edge["means"] = algorithm.steps(used), measured
        total = from_planes(np.stack(planes), algorithm.layout.d, np.int32)
        total -= algorithm.levels * ballots
        self._mean = self._steps * (total.astype(np.float32) / np.float32(ballots))

    def combine(self, at: Step) -> np.ndarray:
        """Return the mean of the step's ballots, float32[d]."""
        return self._mean


class _LionRound(SummedRound, EFLionRound):
    pass


class _SignRound(SummedRound, EFSignRound):
    pass


class _FedAvgRound(SummedRound, EFFedAvgRound):
    pass


class SummedEFLion(Summed, EFLion):
    """`ef-lion` with common scales."""

    rounds = _LionRound


class SummedEFSignSGD(Summed, EFSignSGD):
    """`ef-signsgd` with common scales."""

    rounds = _SignRound


class SummedEFFedAvg(Summed, EFFedAvg):
    """`ef-fedavg` with common scales."""

    rounds = _FedAvgRound

    def ballot(self, state: State, gradient: np.ndarray, at: Step) -> bytes:
        """Take the last local step, and return the rounded residual."""
        self.move(state, gradient, at)
        return self.send(state, at)

    def move(self, state: State, gradient: np.ndarray, at: Step) -> np.ndarray:
        """Add the device's share of a step to the residual; return the step."""
        before = state["residual"].copy()
        step = super().move(state, gradient, at)
        state["residual"] = before + np.float32(at.weight) * step
        return step


VARIANTS: dict[type[Algorithm], type[Algorithm]] = {
    EFLion: SummedEFLion,
    EFSignSGD: SummedEFSignSGD,
    EFFedAvg: SummedEFFedAvg,
}
"""The algorithms with error feedback, and what stands for them with `secure-sum`."""

CommonScales = Means
"""The name of earlier releases."""
