"""Leads a child's channel through an HTTP proxy, with the method CONNECT (RFC 9110, 9.3.6).

The channel dials the proxy itself. gRPC's option `grpc.http_proxy` would connect directly, without
a message, if `no_proxy` in the environment matches or the password has an @.
"""

from __future__ import annotations

import logging
import os
from base64 import b64encode
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from ipaddress import ip_address, ip_network
from urllib.parse import unquote_to_bytes, urlsplit

log = logging.getLogger(__name__)

DEFAULT_PROXY_PORT = 443
"""The port of a proxy whose URL has none; it is gRPC's default, also for http://."""

HTTPS_PROXY_PROBLEM = (
    "gRPC cannot use a proxy with https://, so nodes connect directly. Give the proxy's http:// "
    "address: with certificates, the link is encrypted through it."
)


@dataclass(frozen=True)
class HttpProxy:
    """An HTTP proxy.

    Attributes:
        address: the proxy's "host:port".
        headers: the headers of a CONNECT request, which have the user and the password.
    """

    address: str
    headers: dict[str, str] = field(repr=False)

    def make_channel_options(self, parent_address: str) -> list[tuple[str, int | str]]:
        """Return the options with which a channel to this proxy leads on to a parent."""
        options: list[tuple[str, int | str]] = [("grpc.http_connect_server", parent_address)]
        if self.headers:
            lines = [f"{name}:{value}" for name, value in self.headers.items()]
            options.append(("grpc.http_connect_headers", "\n".join(lines)))
        return options


def parse_proxy_url(url: str | None) -> HttpProxy | None:
    """Return the proxy of a URL; None without a URL, or if gRPC cannot use it.

    >>> parse_proxy_url("http://ana:p%40ss@proxy:3128")
    HttpProxy(address='proxy:3128')
    """
    if url is None or (parts := urlsplit(url)).scheme != "http":
        return None
    user, at, address = parts.netloc.rpartition("@")
    if parts.port is None:
        address = f"{address.removesuffix(':')}:{DEFAULT_PROXY_PORT}"
    basic = f"Basic {b64encode(unquote_to_bytes(user)).decode()}"  # RFC 7617
    return HttpProxy(address, {"Proxy-Authorization": basic} if at else {})


def find_environment_proxy(host: str) -> str | None:
    """Return the URL of the proxy that gRPC takes from the environment for a host, or None."""
    url = _read_first_variable("grpc_proxy", "https_proxy", "http_proxy")
    exempt = _read_first_variable("no_grpc_proxy", "no_proxy").replace(",", " ").split()
    if not url or any(_matches_host(entry, host) for entry in exempt):
        return None
    with suppress(ValueError):
        if parse_proxy_url(url) is not None:
            return url
    log.warning("the proxy of the environment is not used: gRPC needs the form http://HOST:PORT")
    return None


def _read_first_variable(*names: str) -> str:
    return next((os.environ[name] for name in names if name in os.environ), "")


def _matches_host(entry: str, host: str) -> bool:
    """Return whether an entry of `no_proxy` is a host, its network or its domain.

    >>> [_matches_host(entry, "hub.lab") for entry in ("lab", ".lab", ".HUB.lab", "b.lab")]
    [True, True, True, False]
    """
    with suppress(ValueError):
        return ip_address(host) in ip_network(entry, strict=False)
    return f".{host.lower()}".endswith(f".{entry.lower().removeprefix('.')}")


@cache
def warn_of_unusable_proxy() -> None:
    """Log, once in a process, that the proxy is not used."""
    log.warning("proxy: %s", HTTPS_PROXY_PROBLEM)
