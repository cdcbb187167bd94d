"""Resolves host names as the system does, for gRPC, whose own resolver knows only DNS.

The system's resolver also knows mDNS (`hub.local`), and whatever else `/etc/nsswitch.conf` lists.
Each new channel resolves its name again, so a node follows a parent whose address has changed.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from ipaddress import ip_address
from urllib.parse import quote

import grpc

from hierfl.config.addresses import is_address, is_loopback, split_address
from hierfl.process.container_advice import find_mdns_advice


class NameNotResolved(grpc.RpcError):  # type: ignore[misc]
    """A host name has no address now; to callers, this is a call that has failed."""

    def code(self) -> grpc.StatusCode:
        """Return the code that gRPC has for an unreachable server."""
        return grpc.StatusCode.UNAVAILABLE

    def details(self) -> str:
        """Return the message."""
        return str(self)


def needs_lookup(address: str) -> bool:
    """Return whether "host:port" has a name other than localhost in place of an IP address.

    >>> [needs_lookup(text) for text in ("hub.local:1", "localhost:1", "[::]:1", "unix:/a")]
    [True, False, False, False]
    """
    if not is_address(address):
        return False
    host, _ = split_address(address)
    with suppress(ValueError):
        ip_address(host)
        return False
    return not is_loopback(host)


def resolve_target(address: str) -> str:
    """Return a gRPC target with the IP addresses of "host:port"; this can block for seconds.

    Raises:
        NameNotResolved: if the system does not know the host.
    """
    if not needs_lookup(address):
        return address
    host, port = split_address(address)
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:  # UnicodeError: a label that is too long
        raise NameNotResolved(describe_failed_lookup(host, error)) from None
    if all(entry[0] == socket.AF_INET for entry in found):
        return "ipv4:" + ",".join(f"{entry[4][0]}:{port}" for entry in found)
    # A target has one family, so IPv4 addresses are mapped to IPv6; gRPC maps them back.
    hosts = (_format_as_ipv6(entry[4]) for entry in found)
    return "ipv6:" + ",".join(f"[{quote(ipv6_host, safe=':')}]:{port}" for ipv6_host in hosts)


def describe_failed_lookup(host: str, error: Exception) -> str:
    """Return why a host name has no address, with the remedy if a container is the cause."""
    text = f"{host} does not resolve ({getattr(error, 'strerror', None) or error})"
    if advice := find_mdns_advice(host):
        return f"{text}. {advice.removesuffix('.')}"  # callers go on with the sentence
    return text


def _format_as_ipv6(socket_address: tuple[object, ...]) -> str:
    host, _, *flow_and_scope = socket_address
    if not flow_and_scope:
        return f"::ffff:{host}"
    return f"{host}%{flow_and_scope[1]}" if flow_and_scope[1] else str(host)
