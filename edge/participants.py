"""Which of an edge's devices take part in a round: `participation` and `selection`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from hierfl.config import Config
from hierfl.edge.device_selection import DeviceSelector
from hierfl.edge.present_devices import PresentDeviceSampler
from hierfl.link.base_grid import BaseGrid
from hierfl.numerics.client_sampling import encode_positions, sample_devices
from hierfl.protocol.messages import Base


class RoundParticipants:
    """Samples each round's devices, by the seed or with the user's function.

    Args:
        config: the federation's resolved configuration.
        edge: the edge's name.
        grid: the link to the devices.

    Attributes:
        selector: calls `algorithm.selection`; None without it.
        sampler: restricts the sample to the devices that are connected, where some may be missing.
        sampled: see `RoundRecord.sampled`.
    """

    def __init__(self, config: Config, edge: str, grid: BaseGrid) -> None:
        self.selector = DeviceSelector(config, edge) if config.algorithm.selection else None
        self.sampler = PresentDeviceSampler(config, edge, grid)
        self.sampled: tuple[str, ...] = ()
        self._config = config
        self._edge = edge
        self._grid = grid
        self._total_rounds = config.rounds_of(edge)

    def sample_round(self, round_: int, placed: Sequence[int], base: Base) -> tuple[set[int], Base]:
        """Choose a round's participants among the node ids `placed`.

        Returns:
            Their node ids, and `base`, which names them if devices cannot tell them from the seed.
        """
        names = [*map(self._grid.names.__getitem__, placed)]
        choose = partial(self._choose_positions, round_)
        if self.sampler.is_needed:
            positions = self.sampler.sample_devices(round_, names, choose)
            self.sampled = tuple(names[position] for position in sorted(positions))
        else:
            positions = choose(names)
        if self.selector is not None or self.sampled:
            base = replace(base, selected=encode_positions(positions))
        return {placed[position] for position in positions}, base

    def _choose_positions(self, round_: int, names: list[str]) -> set[int]:
        if self.selector is not None and names and round_ <= self._total_rounds:
            return self.selector.select_devices(round_, names)
        share = self._config.algorithm.participation
        return sample_devices(self._config.seed, self._edge, round_, share, len(names))
