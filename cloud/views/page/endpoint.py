"""The address of an HTTP server, and the access token of the live page."""

from __future__ import annotations

import errno
import os
import secrets
import socket
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from hierfl.config.addresses import is_address, is_loopback, is_wildcard, split_address
from hierfl.errors import ConfigError, RunFailed
from hierfl.file_names import RunFiles


@dataclass(frozen=True)
class HttpEndpoint:
    """A listening socket, and its address.

    Attributes:
        listener: the socket.
        host: the host, as given.
        port: the port of the socket.
        published_at: the address, host:port, that is forwarded to the socket and that browsers
            use, as with the published port of a container; None: browsers use the socket's.
    """

    listener: socket.socket
    host: str
    port: int
    published_at: str | None = None

    @property
    def address(self) -> str:
        """The address at which the live page's server listens, as host:port."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    def duplicate(self) -> HttpEndpoint:
        """Return a copy with a duplicated socket, which a server can close independently."""
        return replace(self, listener=self.listener.dup())

    @property
    def public_host(self) -> str:
        """The host of the address that browsers use."""
        return self.host if self.published_at is None else split_address(self.published_at)[0]

    @property
    def is_loopback(self) -> bool:
        """Whether the address that browsers use is available only on their machine."""
        return is_loopback(self.public_host)

    def format_url(self, token: str) -> str:
        """Return the URL of the page, with the token if there is one."""
        if self.published_at is None:
            shown = replace(self, host=socket.gethostname()) if is_wildcard(self.host) else self
        else:
            host, port = split_address(self.published_at)
            # A container does not know the name of the machine that publishes its port.
            is_local = host == "127.0.0.1" or is_wildcard(host)
            shown = replace(self, host="localhost" if is_local else host, port=port)
        return f"http://{shown.address}/" + (f"?token={token}" if token else "")


def bind_endpoint(address: str) -> HttpEndpoint:
    """Listen at an address, host:port; with IPv4, if the host has both kinds of address.

    Raises:
        ValueError: if the text is not an address.
        OSError: if the address cannot be resolved or bound.
    """
    host, port = split_address(address)
    family = min(found[0] for found in socket.getaddrinfo(host, port))
    is_dualstack = host == "::" and socket.has_dualstack_ipv6()
    listener = socket.create_server((host, port), family=family, dualstack_ipv6=is_dualstack)
    return HttpEndpoint(listener, host, listener.getsockname()[1])


def open_page_endpoint(address: str, published_at: str | None = None) -> HttpEndpoint:
    """Listen for browsers at an address, host:port; port 0 lets the kernel choose.

    Args:
        address: the address.
        published_at: see `HttpEndpoint`.

    Raises:
        ConfigError: if the address is not valid, not one of this machine, or reserved for root.
        RunFailed: if another program uses the port.
    """
    if published_at is not None and not is_address(published_at):
        raise ConfigError(f"--published-at {published_at}", "should be host:port")
    try:
        return replace(bind_endpoint(address), published_at=published_at)
    except (OSError, UnicodeError) as error:
        reason = getattr(error, "strerror", None) or str(error)
        if getattr(error, "errno", None) == errno.EADDRINUSE:
            raise RunFailed(
                f"--page {address}: another program uses the port",
                "Give another port, or port 0 for any that is free.",
            ) from None
        raise ConfigError(f"--page {address}", f"cannot listen there: {reason}") from None
    except ValueError as error:
        raise ConfigError(f"--page {address}", str(error)) from None


def get_or_create_token(endpoint: HttpEndpoint, folder: Path, always_required: bool = False) -> str:
    """Return the access token; "" if the page is available only on this machine.

    Args:
        endpoint: the address of the page.
        folder: the run folder.
        always_required: whether a token is also required on this machine.

    Raises:
        RunFailed: if the run folder cannot be written to.
    """
    if endpoint.is_loopback and not always_required:
        return ""
    file = folder / RunFiles.PAGE_TOKEN
    try:
        with suppress(FileNotFoundError):
            if stored := file.read_text(encoding="ascii", errors="replace").strip():
                return stored
        token = secrets.token_urlsafe(24)
        handle = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        with open(handle, "w", encoding="ascii") as out:
            out.write(token + "\n")
    except OSError as error:
        raise RunFailed(f"cannot write {file}: {error.strerror}") from None
    return token
