"""Checks Flower's arguments for addresses and TLS, and turns them into the options of a link."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

import grpc

from hierfl.config.addresses import split_address
from hierfl.errors import ConfigError, LinkError, ParentUnreachable
from hierfl.link.channel_options import HEARTBEAT_S
from hierfl.link.connector import ConnectorOptions, ParentConnector, RetryPolicy
from hierfl.link.frames import PROBE_METHOD
from hierfl.link.proxy import find_environment_proxy, parse_proxy_url
from hierfl.link.tls_probe import HANDSHAKE_TIMEOUT_S, find_trust_problem, is_tls_server
from hierfl.membership.retries import RetrySchedule
from hierfl.tls.policy import is_loopback_address

log = logging.getLogger(__name__)

SERVER_PATIENCE_S = 600.0
"""Seconds for which a client or an edge waits for its server."""

MAX_DIAL_DELAY_S = 10.0
"""The most seconds between two attempts at a distant server; a closed port costs 100 bytes each."""

MAX_OUTAGE_S = 240.0
"""Seconds without a network through which a client or an edge keeps its connection.

A new connection would cost the client or the edge its round. Flower's server waits about as long
for a silent client.
"""


@dataclass(frozen=True)
class FoundServer:
    """A server that listens.

    Attributes:
        options: the TLS, proxy and timeout for it, for a `ParentConnector` or a `LinkClient`.
        is_unchanged: whether it lacks hierfl's protocol, and so is taken for Flower's own.
    """

    options: ConnectorOptions
    is_unchanged: bool


def _parse_address(address: str) -> tuple[str, int]:
    try:
        return split_address(address)
    except ValueError as error:
        raise ConfigError("server_address", f"{address!r} {error}") from None


def make_server_tls(
    address: str, pair: tuple[bytes, bytes] | None
) -> grpc.ServerCredentials | None:
    """Return TLS for a certificate and its key, both PEM; without them, None.

    A warning is logged unless the address is a loopback address. Flower's classic protocol has no
    credentials for clients, and only the user knows who can reach the address.
    """
    _parse_address(address)
    credentials = None
    if pair is not None:
        certificate, key = pair
        if b"BEGIN CERTIFICATE" not in certificate or b"PRIVATE KEY" not in key:
            raise ConfigError("certificates", "expected a certificate and then its key, as PEM")
        credentials = grpc.ssl_server_credentials([(key, certificate)])
    if not is_loopback_address(address):
        log.warning(
            "warning: anyone who reaches %s can read the model and send updates, since Flower's "
            "clients have no credentials%s. Listen at the address of a VPN or a trusted network.",
            address,
            " and it has no TLS" if pair is None else "",
        )
    return credentials


def wait_for_server(
    address: str,
    root_certificates: bytes | str | Path | None,
    insecure: bool | None = None,
    patience: float = SERVER_PATIENCE_S,
) -> ConnectorOptions:
    """Like `find_server`, for a server that must be hierfl's; return the options for it."""
    server = find_server(address, root_certificates, insecure, patience)
    if server.is_unchanged:
        hint = (
            "Write `import hierfl.flower as fl` in the server's script too,\n"
            "or `import flwr as fl` in this one."
        )
        raise LinkError(f"the server at {address} is not hierfl's", hint)
    return server.options


def find_server(
    address: str,
    root_certificates: bytes | str | Path | None,
    insecure: bool | None = None,
    patience: float = SERVER_PATIENCE_S,
    *,
    is_distant: bool = False,
    on_refused: Callable[[], None] = lambda: None,
) -> FoundServer:
    """Wait until a server listens, and find out of which kind it is.

    As in Flower, the proxy of the environment is used. If that does not lead to the server, a
    direct connection is tried too.

    Args:
        address: "host:port" of the server.
        root_certificates: the certificates to trust, as PEM or as its file.
        insecure: whether to use plain text; None: unless there are `root_certificates`.
        patience: the most seconds to wait.
        is_distant: whether the attempts become rare, as between the runs of a topology.
        on_refused: called whenever the server's machine says that nothing listens at the port.

    Raises:
        ConfigError: if an argument is wrong, or only the server uses TLS.
        LinkError: if the server does not appear, or is not trusted.
    """
    if insecure and root_certificates is not None:
        raise ConfigError("insecure", "it cannot be True with root_certificates")
    if isinstance(root_certificates, str | Path):
        try:
            root_certificates = Path(root_certificates).read_bytes()
        except OSError as error:
            raise ConfigError("root_certificates", f"cannot be read: {error}") from None
    host, _ = _parse_address(address)
    tls = None
    if root_certificates is not None or insecure is False:
        tls = grpc.ssl_channel_credentials(root_certificates)
    direct = ParentConnector(address, "this process", patience=patience, server_tls=tls)
    proxy = find_environment_proxy(host)
    routes = [replace(direct, proxy=proxy), direct] if proxy else [direct]
    retries = RetryPolicy(routes[0])
    pauses = RetrySchedule(time.monotonic(), math.inf, MAX_DIAL_DELAY_S if is_distant else 0.0)
    while True:
        errors = []
        for route in routes:
            try:
                return _probe_server(route, root_certificates)
            except grpc.RpcError as error:
                errors.append(error)
        if all(map(_is_port_closed, errors)):
            on_refused()
        reason = retries.explain_error(errors[0])
        pause = pauses.compute_idle_delay(time.monotonic(), ())
        try:
            time.sleep(max(retries.compute_delay(reason), pause))
        except ParentUnreachable:
            hint = "Is it running, and reachable from this machine?"
            raise LinkError(f"there is no server at {address}: {reason}", hint) from None


def _probe_server(route: ParentConnector, root_certificates: bytes | None) -> FoundServer:
    """Call a server once; raise grpc.RpcError if it does not answer."""
    options = ConnectorOptions(
        server_tls=route.server_tls, proxy=route.proxy, ping_timeout=MAX_OUTAGE_S
    )
    timeout = min(max(route.patience, HANDSHAKE_TIMEOUT_S), HEARTBEAT_S)
    with route.create_channel() as channel:
        try:
            channel.unary_unary(PROBE_METHOD)(b"", timeout=timeout)
        except grpc.RpcError as error:
            if error.code() == grpc.StatusCode.UNIMPLEMENTED:
                return FoundServer(options, is_unchanged=True)
            if error.code() == grpc.StatusCode.UNAVAILABLE and not _is_port_closed(error):
                _check_tls(route, root_certificates)
            raise
    return FoundServer(options, is_unchanged=False)


def _is_port_closed(error: grpc.RpcError) -> bool:
    return "Connection refused" in (error.details() or "")


def _check_tls(route: ParentConnector, root_certificates: bytes | None) -> None:
    """Raise an error if a server answers, but its TLS does not suit this client."""
    address = route.address
    proxy = parse_proxy_url(route.proxy)
    if route.server_tls is None:
        if is_tls_server(address, proxy):
            raise ConfigError("root_certificates", f"they are needed, since {address} uses TLS")
    elif problem := find_trust_problem(address, root_certificates, proxy):
        hint = "It needs a certificate for this host name, signed by one of root_certificates."
        raise LinkError(f"TLS with {address} has failed: {problem}", hint)
