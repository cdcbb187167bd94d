"""Addresses of nodes: HOST:PORT, with an IPv6 address in brackets."""

from __future__ import annotations

import re
from ipaddress import ip_address
from urllib.parse import urlsplit

_ADDRESS_PATTERN = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9_.-]+):([0-9]{1,5})")


def split_address(address: str) -> tuple[str, int]:
    """Split HOST:PORT into the host, without IPv6 brackets, and the port.

    Raises:
        ValueError: if the text is not HOST:PORT.

    >>> split_address("[::1]:4700")
    ('::1', 4700)
    """
    match = _ADDRESS_PATTERN.fullmatch(address)
    if match is None or int(match[2]) > 65535:
        raise ValueError("should be host:port with a port of at most 65535 ([host]:port for IPv6)")
    return match[1].strip("[]"), int(match[2])


def is_address(text: str) -> bool:
    """Return whether a text has the form HOST:PORT, or [HOST]:PORT for IPv6.

    >>> is_address("[::1]:4700"), is_address("::1")
    (True, False)
    """
    try:
        split_address(text)
    except ValueError:
        return False
    return True


def check_url(url: str) -> None:
    """Check that a text is the URL of a server that speaks HTTP.

    Raises:
        ValueError: if the scheme is not http or https, the host is missing, or the port is 0.

    >>> check_url("http://127.0.0.1:4318")
    """
    parts = urlsplit(url)
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.port == 0:
        raise ValueError("should be a URL, http://HOST:PORT or https://HOST:PORT")


def is_wildcard(host: str) -> bool:
    """Return whether a host stands for all addresses of a machine; nobody can connect to it.

    >>> is_wildcard("0.0.0.0"), is_wildcard("::"), is_wildcard("localhost")
    (True, True, False)
    """
    return host in ("0.0.0.0", "::")


def is_mdns_name(host: str) -> bool:
    """Return whether a host is a name of mDNS, which stands for all addresses of a machine.

    >>> is_mdns_name("pump-1.local"), is_mdns_name("edge.svc.cluster.local")
    (True, False)
    """
    return host.lower().removesuffix(".").partition(".")[2] == "local"


def is_loopback(host: str) -> bool:
    """Return whether a host (IPv6 without brackets) is reachable only from this machine.

    >>> is_loopback("::1"), is_loopback("0.0.0.0")
    (True, False)
    """
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"
