"""Tracks at which edge a device votes, and with which other devices.

At a round's start, all edges of one parent have the same model, so a device can change its edge at
that moment: after a failure, or with `mobility`. The parent decides which device is at which edge,
and sends this placement with the model.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from hierfl.algorithms.base import Step
from hierfl.config import Config
from hierfl.errors import PayloadError
from hierfl.numerics.client_sampling import rank_encoded_positions, rank_sampled_devices
from hierfl.protocol.messages import Base
from hierfl.protocol.placement import DevicePlacement


class DeviceLocation:
    """The cluster in which a device is in the current round.

    Args:
        name: the device's name.
        config: the federation's resolved configuration.

    Attributes:
        can_move: whether devices can change their edge in this federation.
        edge: the name of the device's present edge.
        cluster: the names of all devices at this edge.
        placement: the part of the round's placement that concerns this edge; empty if devices
            cannot move.
        selected: the round's participants, as in `Base.selected`; "" if the seed decides them.
    """

    def __init__(self, name: str, config: Config) -> None:
        tree = config.tree
        self.can_move = config.moves_devices
        self.edge = tree.parent_of(name)
        self.cluster: Sequence[str] = tree.clusters[self.edge]
        self.placement = DevicePlacement()
        self.selected = ""
        self._name = name
        self._own_edge = self.edge
        self._devices_by_edge = tree.clusters if self.can_move else {}
        self._participation = config.algorithm.participation

    @property
    def is_newcomer(self) -> bool:
        """Whether the device has not finished the previous round at its present edge."""
        return self.placement.is_new_at_edge(self._name)

    def join_cluster(self, placement: str, selected: str) -> bool:
        """Take a round's `Base.placement` and `Base.selected`; return whether either has changed.

        Raises:
            PayloadError: if the placement is malformed or names an unknown edge; nothing changes.
        """
        before = (self.placement, self.selected)
        parsed = DevicePlacement.from_text(placement)
        if self.can_move:
            edge = self.find_edge(parsed)
            if edge not in self._devices_by_edge:
                raise PayloadError("a placement with an unknown edge")
            self.edge = edge
            self.cluster = parsed.list_devices(edge, self._devices_by_edge[edge])
            # The number never falls, or an edge that was cut off could take the device back.
            self.placement = replace(parsed, serial=max(parsed.serial, self.placement.serial))
        self.selected = selected
        return (self.placement, self.selected) != before

    def find_edge(self, placement: DevicePlacement) -> str:
        """Return the edge at which a placement has this device."""
        return placement.away.get(self._name, self._own_edge)

    def will_be_newcomer(self, base: Base) -> bool:
        """Return `is_newcomer` for the round that a base begins."""
        return DevicePlacement.from_text(base.placement).is_new_at_edge(self._name)

    def is_round_discarded(self, round_: int, base: Base) -> bool:
        """Return whether a later base says that the device's work in a round has not counted."""
        return DevicePlacement.from_text(base.placement).behind.get(self._name, round_) < round_

    def make_step(self, start: Step, step: int) -> Step:
        """Return a step of the round at `start`, with the device's rank among the participants."""
        if self.selected:
            ranks = rank_encoded_positions(self.selected)
        else:
            ranks = rank_sampled_devices(
                start.seed, self.edge, start.round, self._participation, len(self.cluster)
            )
        position = self.cluster.index(self._name)
        return replace(start, step=step, device=ranks.get(position, position), devices=len(ranks))
