"""The values for `LinkClient(connect=...)` that `hierfl.link.connections` offered."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from hierfl.link.connections import ConnectionPool

if TYPE_CHECKING:
    from hierfl.link.frame_writer import BallotAccumulator

own_stream = None
"""Each client has a connection of its own."""


def streams_of(
    devices: int, total: Callable[[], BallotAccumulator] | None = None
) -> ConnectionPool | None:
    """Return the value of `connect` for a process with `devices` devices; see `SharedStreams`."""
    return own_stream if devices == 1 else SharedStreams(total).open


class SharedStreams:
    """Lets the devices of a process share a connection.

    Args:
        total: returns an empty sum of ballots; None: the devices' parents need each ballot.

    Attributes:
        open: the value of `connect` for the client of each device.
    """

    def __init__(self, total: Callable[[], BallotAccumulator] | None = None) -> None:
        self.open = ConnectionPool(shared=True, make_accumulator=total)
