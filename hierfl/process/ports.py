"""Reserves the ports of a federation's nodes on this machine, and waits for their servers.

Run as a program with the arguments `FOLDER ADDRESS ...`, the module serves a launcher on another
machine: it prints the addresses with their ports, and holds the ports until it is stopped.
"""

from __future__ import annotations

import os
import socket
import sys
import threading
import time
from contextlib import ExitStack, suppress
from ipaddress import IPv4Address, IPv6Address, ip_address

from hierfl.errors import ConfigError


class PortReservations(ExitStack):
    """A context manager that keeps a bound socket, which does not listen, for each reserved port.

    On Linux a server that sets SO_REUSEADDR can listen on a port that is already bound this way,
    also after a restart, and the kernel does not assign the port to any other process. gRPC sets
    SO_REUSEADDR; `grpc.so_reuseport` must be 0, so that a second server on the port is refused.
    Other systems do not allow the second bind. There the socket is closed immediately, and another
    process may take the port before the server binds it.
    """

    def __init__(self) -> None:
        super().__init__()
        self._claimed: dict[tuple[IPv4Address | IPv6Address, int], str] = {}

    def reserve_port(self, key: str, address: str) -> str:
        """Return `address` with port 0 replaced by a free port.

        Args:
            key: the configuration key of the address, for the error message.
            address: `host:port`; returned unchanged unless the port is 0.

        Raises:
            ConfigError: the host is not an address of this machine, or another node listens there.
        """
        host, _, port = address.rpartition(":")
        if int(port) != 0:
            self._claim_fixed_port(key, address, host.strip("[]"), int(port))
            return address
        try:
            family, kind, protocol, _, socket_address = socket.getaddrinfo(
                host.strip("[]"), 0, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
            )[0]
            bound_socket = self.enter_context(socket.socket(family, kind, protocol))
            bound_socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            bound_socket.bind(socket_address)
        except OSError as error:
            hint = (
                "Port 0 selects a free port on this machine; give a node on another machine a port."
            )
            raise ConfigError(key, f"{address} cannot be bound: {error.strerror}", hint) from None
        chosen = int(bound_socket.getsockname()[1])
        if sys.platform != "linux":
            bound_socket.close()
        return f"{host}:{chosen}"

    def _claim_fixed_port(self, key: str, address: str, host: str, port: int) -> None:
        """Record a port; refuse a clash with an earlier one, like localhost:80 and 0.0.0.0:80."""
        resolved = set()
        with suppress(OSError):  # the node waits until the name resolves
            resolved = {ip_address(entry[4][0]) for entry in socket.getaddrinfo(host, port)}
        for (other_host, taken), other in self._claimed.items():
            if port == taken and any(_has_address_conflict(ip, other_host) for ip in resolved):
                raise ConfigError(key, f"{address} is also that of {other}", "Give another port.")
        self._claimed |= {(ip, port): f"{key} ({address})" for ip in resolved}


def _has_address_conflict(
    first: IPv4Address | IPv6Address, second: IPv4Address | IPv6Address
) -> bool:
    """Return whether two servers at these IP addresses would conflict on the same port."""
    if first == second:
        return True
    # A wildcard covers all addresses of its version, and `::` covers IPv4 too.
    return any(
        every.is_unspecified and (every.version == 6 or single.version == 4)
        for every, single in ((first, second), (second, first))
    )


def is_port_listening(host: str, port: int) -> bool:
    """Return whether a TCP port accepts a connection within a second."""
    with suppress(OSError), socket.create_connection((host, port), timeout=1):
        return True
    return False


def wait_until_listening(host: str, port: int, interval_s: float = 0.2) -> None:
    """Try to connect to a TCP port every `interval_s` seconds until that succeeds."""
    while not is_port_listening(host, port):
        time.sleep(interval_s)


if __name__ == "__main__":
    if not os.path.isdir(sys.argv[1]):
        sys.exit(f"there is no folder {sys.argv[1]}")
    with PortReservations() as reserved:
        print(*(reserved.reserve_port("", address) for address in sys.argv[2:]), flush=True)
        threading.Event().wait()
