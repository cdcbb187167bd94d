"""Which device is at which edge in a round, with `failover` or `mobility`."""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, field, replace

from hierfl.errors import PayloadError, sanitize_peer_message
from hierfl.typed_json import JsonCount, StrictText, TupleOf, validate_json_value


@dataclass(frozen=True)
class DevicePlacement:
    """The edges of the devices in one round; the edges' parent decides it and sends it in `Base`.

    An edge lets only the devices vote that are placed at it, so a device counts at one edge in a
    round. A node's work in a round that did not count is discarded, which makes its state
    independent of the moment at which a connection broke.

    Attributes:
        serial: grows with each base that the parent sends. A device changes to another edge only
            for a higher number, so an edge that was cut off cannot take it back to an old round.
            Placements that differ only in this number are equal.
        away: the edge of each device that is not at its own, in the topology's order.
        moved: the devices that were at another edge before.
        behind: for each device that has not finished the previous round at an edge whose report
            counted, the last round that it has finished in this way; 0: none.
        skipped: the edges without a report that counted in the previous round.
        regrouped: whether the edges may have other devices or weights than in the previous round.
    """

    serial: JsonCount = field(default=0, compare=False)
    away: dict[StrictText, StrictText] = field(default_factory=dict)
    moved: TupleOf[StrictText] = ()
    behind: dict[StrictText, JsonCount] = field(default_factory=dict)
    skipped: TupleOf[StrictText] = ()
    regrouped: bool = False

    def list_devices(self, edge: str, own_devices: Sequence[str]) -> list[str]:
        """Return the devices that are placed at an edge: first its own, then its guests."""
        staying = [device for device in own_devices if device not in self.away]
        return [*staying, *self.list_guests(edge)]

    def list_guests(self, edge: str) -> list[str]:
        """Return the devices of other edges that are placed at an edge."""
        return [device for device, place in self.away.items() if place == edge]

    def is_new_at_edge(self, device: str) -> bool:
        """Return whether a device has not finished the previous round at its present edge."""
        return device in self.behind or device in self.moved

    def restrict_to_edge(self, edge: str, own_devices: Collection[str]) -> DevicePlacement:
        """Return the part of the placement that concerns the devices at one edge."""
        away = {
            device: place
            for device, place in self.away.items()
            if place == edge or device in own_devices
        }
        concerned = {*own_devices, *away}
        return replace(
            self,
            away=away,
            moved=tuple(device for device in self.moved if device in concerned),
            behind={device: last for device, last in self.behind.items() if device in concerned},
            skipped=(),
        )

    def to_json(self) -> dict[str, object]:
        """Return the placement as plain data, without the fields that are empty."""
        return {name: value for name, value in asdict(self).items() if value}

    def to_text(self) -> str:
        """Return `to_json` as text."""
        return json.dumps(self.to_json(), separators=(",", ":"))

    @classmethod
    def from_text(cls, text: str) -> DevicePlacement:
        """Parse the result of `to_text`; "" means that all devices are at their own edges.

        Raises:
            PayloadError: if the text is malformed.
        """
        if not text:
            return cls()
        try:
            return validate_json_value(cls, json.loads(text))
        except (ValueError, RecursionError) as error:
            raise PayloadError(sanitize_peer_message(f"an invalid placement: {error}")) from None
