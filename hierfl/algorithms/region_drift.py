"""The drift correction of `ef-lion` in a tree with regions, at every tier.

An edge corrects its gradient by C - C_q, where C comes from its parent. Without regions, C is the
mean of all edges' C_q. A region knows only the mean M of its own children, so it adds the drift of
the whole region, which it learns from its parent as an edge does:

    the cloud or a region, in each round:   M = W mean_q C_q + sum_r p_r C_r
                                            its children add Q4(M + Y - C) to their C
    region r, after its R rounds:           C_r = Q4(mean of M over these rounds + e);  e: the error
    region r, with its parent's next C':    Y = (C' - C_r) G(R T) / G(T);   at the cloud Y = 0

W and p_r are the shares of the samples below the edges q and the regions r among the children. The
drift of a region is R times as old as the drift of an edge, so Y is damped to the gain G of R T
steps; see `ef_lion`. A region sends all of C_r, not a change, so no sum goes wrong if it misses a
round.

This is the multi-timescale gradient correction of Fang et al. 2024 (arXiv 2409.18448), quantized.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hierfl.algorithms.base import State
from hierfl.algorithms.ef_lion import EFLion, compute_correction_gain
from hierfl.codecs import Float32, error_feedback

_REGION_ARRAYS = ("sum", "own", "error", "above", "offset")
"""A region's arrays: the sum of M over its rounds, C_r, e, C' and Y."""


class RegionDriftCorrection:
    """Pure functions on the algorithm state of the cloud or a region; see the module's formulas.

    Attributes:
        size: the bytes of C_r, and of a change of C.
    """

    def __init__(self, algorithm: EFLion) -> None:
        self._algorithm = algorithm
        self._codec = algorithm.control_variate_codec
        self.size = self._codec.sizes().most

    def make_region_state(self) -> State:
        """Return the zeros, float32[d], that a region has in addition to `cloud_state`."""
        return {name: np.zeros(self._algorithm.layout.d, np.float32) for name in _REGION_ARRAYS}

    def sum_regions(self, regions: Sequence[tuple[float, bytes]]) -> np.ndarray:
        """Return the sum of p_r C_r, float32[d], given p_r and the payload of each region.

        Raises:
            PayloadError: if a payload is malformed.
        """
        total = np.zeros(self._algorithm.layout.d, np.float32)
        for share, payload in regions:
            total += np.float32(share) * self._codec.decode(payload)
        return total

    def close_round(self, state: State, edges_share: float, regions_sum: np.ndarray) -> None:
        """Compute M, given W and the result of `sum_regions`, after `EFLion.change`."""
        state["level"] = (edges_share * state["mean"] + regions_sum).astype(np.float32)
        if "sum" in state:
            state["sum"] += state["level"]

    def encode_for_children(self, state: State) -> bytes:
        """Move the children's C towards M + Y, and return the payload that does so."""
        target = state["level"] + state["offset"] if "offset" in state else state["level"]
        return self._algorithm.move_common(state, target)

    def encode_for_parent(self, state: State, rounds: int) -> bytes:
        """Return a region's C_r, after it has run `rounds` rounds."""
        state["error"] += state["sum"] / np.float32(rounds)
        payload, state["own"] = error_feedback.encode_residual(self._codec, state["error"])
        return payload

    def receive(
        self, state: State, payload: bytes, is_whole: bool, rounds: int, lr: np.float32
    ) -> None:
        """Begin a region's next rounds with its parent's payload for edges.

        Args:
            state: the region's state.
            payload: the change of C'; b"": the parent has sent none, and Y stays as it is.
            is_whole: whether the payload is all of C', from `EFLion.all_for_edges`.
            rounds: R.
            lr: the learning rate of these rounds.

        Raises:
            PayloadError: if the payload is malformed; the state is unchanged then.
        """
        if payload:
            if is_whole:
                state["above"] = Float32(self._algorithm.layout).decode(payload).copy()
            else:
                state["above"] += self._codec.decode(payload)
            steps = self._algorithm.settings.steps
            gain = compute_correction_gain(rounds * steps, lr) / compute_correction_gain(steps, lr)
            state["offset"] = gain * (state["above"] - state["own"])
        state["sum"][:] = 0
