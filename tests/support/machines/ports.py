"""Ports for the servers of tests."""

from __future__ import annotations

import atexit

from hierfl.process.ports import PortReservations

_reservations = PortReservations()
atexit.register(_reservations.close)


def reserve_ports(count: int) -> list[int]:
    """Return ports of 127.0.0.1 that the kernel gives to no one else while this process runs."""
    addresses = (_reservations.reserve_port("", "127.0.0.1:0") for _ in range(count))
    return [int(address.rpartition(":")[2]) for address in addresses]


def reserve_address() -> str:
    """Return `127.0.0.1:PORT` with a reserved port, at which nothing listens yet."""
    return f"127.0.0.1:{reserve_ports(1)[0]}"
