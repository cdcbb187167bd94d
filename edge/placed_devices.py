"""Which devices are at an edge in a round: its own, less those that have moved, plus its guests.

With `failover` or `mobility`, a device can vote at another edge than its own, where it is a guest.
The parent of the edges decides this for each round, and sends its decision, a `DevicePlacement`,
with the round's starting model (the base).
"""

from __future__ import annotations

from collections.abc import Collection

from hierfl.config import Config
from hierfl.errors import PayloadError, TooFewMembers
from hierfl.link.base_grid import BaseGrid
from hierfl.membership import events
from hierfl.membership.parent import ParentMembership
from hierfl.membership.policy import count_round_members
from hierfl.protocol.messages import Base
from hierfl.protocol.placement import DevicePlacement


class PlacedDevices:
    """The edge's side of moves between edges, which `failover` and `mobility` allow.

    Args:
        config: the federation's resolved configuration.
        edge: the edge's name.
        grid: the link to the devices.

    Attributes:
        placement: the round's placement of devices; empty if they cannot move.
    """

    def __init__(self, config: Config, edge: str, grid: BaseGrid) -> None:
        self.placement = DevicePlacement()
        self._config = config
        self._edge = edge
        self._grid = grid
        self._own_devices = config.tree.clusters[edge]
        self._min_devices = count_round_members(config, edge)

    def parse_placement(self, base: Base) -> DevicePlacement:
        """Return a base's placement; raise PayloadError if it has a device that is not allowed."""
        placement = DevicePlacement.from_text(base.placement)
        if not all(name in self._grid.roster for name in placement.list_guests(self._edge)):
            raise PayloadError(f"a placement with a device that may not use {self._edge}")
        return placement

    def can_repeat_round(self, next_base: Base) -> bool:
        """Return whether the next base says that the round has counted, and keeps its devices."""
        placement = DevicePlacement.from_text(next_base.placement)
        has_same_devices = self._list_devices(placement) == self._list_devices(self.placement)
        return has_same_devices and self._edge not in placement.skipped

    def choose_members(self, round_: int) -> list[int]:
        """Return the node ids of the placed devices; those that are not lost become members."""
        if not self._config.moves_devices:
            return [*self._grid.names]
        roster = self._grid.roster
        placed = [roster[name] for name in self._list_devices(self.placement)]
        roster.handle(events.DevicesPlaced(round_, behind=self.placement.behind))
        roster.set_members([device.name for device in placed], self._min_devices)
        for device in placed:
            if reason := roster.ask(ParentMembership.explain_absence, device.member):
                roster.dismiss(device, reason)
        return [device.node_id for device in placed]

    def encode_own_part(self) -> str:
        """Return the part of the placement that the edge's devices get in `Base.placement`."""
        return self.placement.restrict_to_edge(self._edge, self._own_devices).to_text()

    def check_members(self) -> None:
        """Raise TooFewMembers if moves and losses have left too few devices to begin the steps."""
        members = sum(device.member.in_round for device in self._grid.roster)
        if self._config.moves_devices and members < self._min_devices:
            raise TooFewMembers(f"only {members} of its devices are left")

    def describe_shortage(self, voters: Collection[int]) -> str:
        """Return why the edge gives up a failed round with these node ids; "" if enough remain."""
        left = sum(self._grid.roster.of(node_id).member.in_round for node_id in voters)
        if not left:
            return "all of its voters are lost"
        if self._config.is_masked and self._config.moves_devices and left < self._min_devices:
            return f"only {left} of its voters are left"
        return ""

    def list_own_and_guests(self) -> list[str]:
        """Return the edge's own devices, wherever they are, and then its guests."""
        return [*self._own_devices, *self.placement.list_guests(self._edge)]

    def list_unfinished_devices(self) -> list[str]:
        """Return the placed devices that have left the round, or have not taken part in it."""
        if not self._config.moves_devices:
            return []
        placed = map(self._grid.roster.__getitem__, self._list_devices(self.placement))
        return [
            device.name for device in placed if device.place.is_out or not device.member.in_round
        ]

    def _list_devices(self, placement: DevicePlacement) -> list[str]:
        return placement.list_devices(self._edge, self._own_devices)
