"""TierTraffic: the traffic of all links below a node, by tier."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from hierfl.config import Tree
from hierfl.errors import PayloadError
from hierfl.link.traffic import Ledger, Traffic

_NUMBERS = 6
"""The length of `Traffic.to_list`, for one tier."""

_NONE = Traffic.from_list([])


@dataclass(frozen=True)
class TierTraffic:
    """The traffic of all links below a node since the start of the run, by role of the child.

    Attributes:
        devices: between devices and edges.
        edges: between edges and their parents, the cloud or regions.
        regions: between regions and their parents.
    """

    devices: Traffic = _NONE
    edges: Traffic = _NONE
    regions: Traffic = _NONE

    @classmethod
    def of(cls, ledger: Ledger, tree: Tree) -> TierTraffic:
        """Return what a parent's ledger has counted since its process started."""

        def of(tier: str) -> Traffic:
            return ledger.traffic(lambda child: tree.tier_of(child) == tier)

        return cls(of("device"), of("edge"), of("region"))

    def __add__(self, other: TierTraffic) -> TierTraffic:
        return TierTraffic(
            self.devices + other.devices, self.edges + other.edges, self.regions + other.regions
        )

    def by_link(self, what: str) -> dict[str, int]:
        """Return one kind of count on each link; links of regions are included if there are some.

        Args:
            what: the attribute of `Count`: payload, messages or frames.
        """
        tiers = {"device": self.devices, "edge": self.edges, "region": self.regions}
        return {
            f"{tier}_{way}": getattr(getattr(both, way), what)
            for tier, both in tiers.items()
            if tier != "region" or any(both.to_list())
            for way in ("up", "down")
        }

    def to_list(self) -> list[int]:
        """Return six numbers per tier, for a message, without the last tiers if they are 0."""
        numbers = [n for tier in (self.devices, self.edges, self.regions) for n in tier.to_list()]
        while numbers and not any(numbers[-_NUMBERS:]):
            del numbers[-_NUMBERS:]
        return numbers

    @classmethod
    def from_list(cls, numbers: Sequence[int]) -> TierTraffic:
        """Undo `to_list`.

        Raises:
            PayloadError: if there are more than three tiers, or a tier has not six numbers.
        """
        if len(numbers) > 3 * _NUMBERS:
            raise PayloadError(f"traffic of {len(numbers)} numbers")
        starts = range(0, len(numbers), _NUMBERS)
        return cls(*(Traffic.from_list(numbers[start : start + _NUMBERS]) for start in starts))
