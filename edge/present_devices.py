"""Samples a round's devices among those that are connected, where some may be missing."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import islice
from typing import Protocol, runtime_checkable

from hierfl.config import Config
from hierfl.link.base_grid import BaseGrid
from hierfl.membership.policy import count_round_members
from hierfl.numerics.rng import make_keyed_generator
from hierfl.secure import compute_min_ballots


@runtime_checkable
class GridWithSamples(Protocol):
    """A grid of a replay, which has the recorded names of the sampled devices by round."""

    sampled_by_round: Mapping[int, Sequence[str]]


class PresentDeviceSampler:
    """Applies `participation` and `selection` to the devices that an edge has at a round's start.

    Args:
        config: the resolved configuration.
        edge: the edge's name.
        grid: the link to the devices.

    Attributes:
        is_needed: whether devices cannot compute the sample themselves, so that the edge uses this
            sampler, and sends and records the result.
    """

    def __init__(self, config: Config, edge: str, grid: BaseGrid) -> None:
        self._config = config
        self._edge = edge
        self._grid = grid
        self._recorded = grid.sampled_by_round if isinstance(grid, GridWithSamples) else {}
        may_vary = edge in config.tree.min_children or (config.is_masked and config.moves_devices)
        self.is_needed = bool(self._recorded) or (config.algorithm.samples_devices and may_vary)

    def sample_devices(
        self, round_: int, names: Sequence[str], choose: Callable[[list[str]], set[int]]
    ) -> set[int]:
        """Return the positions in `names` of the devices that take part in a round.

        Args:
            round_: the round.
            names: the devices that are placed at the edge.
            choose: a function that chooses among the given devices, and returns the positions of
                the chosen devices.
        """
        config = self._config
        if round_ in self._recorded:
            return {place for place, name in enumerate(names) if name in self._recorded[round_]}
        present = [place for place, name in enumerate(names) if self._is_present(name)]
        if len(present) < count_round_members(config, self._edge):  # the edge will wait for more
            present = [*range(len(names))]
        chosen = {present[index] for index in choose([names[place] for place in present])}
        if config.is_masked:
            rng = make_keyed_generator(config.seed, self._edge, round_, 1, "participation")
            others = (place for place in rng.permutation(present).tolist() if place not in chosen)
            lacking = compute_min_ballots(config, self._edge) - len(chosen)
            return chosen | {*islice(others, max(0, lacking))}
        return chosen

    def can_replace_voters(self, node_ids: Collection[int]) -> bool:
        """Return whether all sampled devices are lost, and enough others are there for a round."""
        grid = self._grid
        if not self.is_needed or self._config.moves_devices or any(map(grid.is_attached, node_ids)):
            return False
        present = sum(map(self._is_present, grid.names.values()))
        return present >= count_round_members(self._config, self._edge)

    def _is_present(self, name: str) -> bool:
        child = self._grid.roster[name]
        return (
            child.member.in_round and not child.is_banned and self._grid.is_attached(child.node_id)
        )
