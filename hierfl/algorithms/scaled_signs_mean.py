"""The mean of the devices' scaled signs S_k b_k, added up while their ballots arrive."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import numpy as np

from hierfl.algorithms.aggregation import BLOCK_COORDINATES, SliceReader
from hierfl.numerics import signs
from hierfl.numerics.buffers import PackedBits, iter_blocks


class ScaledSignsMean:
    """Adds S_k b_k / K of K given devices in their order, whatever the order of arrival.

    Sums of floats depend on their order. So a ballot is added only after those of all devices
    before it, and the mean has the same values as if all ballots had been added at once.

    Args:
        d: the number of coordinates.
        devices: the positions of the K devices, ascending.
        get_scales: returns a device's S_k.

    Attributes:
        vector: float32[d]; the mean, once `add_ballots` has seen the ballots of all devices.

    >>> mean = ScaledSignsMean(2, [0, 1], lambda device: lambda block: np.float32([2, 4]))
    >>> mean.add_ballots({0: np.uint8([0b10]), 1: np.uint8([0b11])})
    >>> mean.vector
    array([ 0., -4.], dtype=float32)
    """

    def __init__(
        self, d: int, devices: Sequence[int], get_scales: Callable[[int], SliceReader]
    ) -> None:
        self.devices = devices
        self.vector = np.empty(d, np.float32)
        self._get_scales = get_scales
        self._waiting = [*devices]
        # The weight is part of the signs, which saves a pass over each ballot and rounds equally.
        self._weighted_signs = signs.make_sign_table(1 / len(devices))

    def add_ballots(self, ballots: Mapping[int, PackedBits]) -> None:
        """Add the ballots whose turn has come; `ballots` has all packed signs so far, by device."""
        waiting = self._waiting
        is_empty = len(waiting) == len(self.devices)
        if is_empty and waiting[0] not in ballots:
            waiting[:2] = reversed(waiting[:2])  # a + b is exactly b + a
        terms = []
        while waiting and waiting[0] in ballots:
            device = waiting.pop(0)
            terms.append((ballots[device], self._get_scales(device)))
        for block in iter_blocks(self.vector.size, BLOCK_COORDINATES) if terms else ():
            total = self.vector[block]
            for index, (bits, scales) in enumerate(terms):
                term = signs.unpack_block(bits, block, self._weighted_signs)
                if is_empty and index == 0:
                    np.multiply(term, scales(block), out=total)
                else:
                    term *= scales(block)
                    total += term
