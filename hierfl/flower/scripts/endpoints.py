"""Checks Flower's arguments for addresses and TLS, and turns them into the options of a link."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import NamedTuple

import grpc

from hierfl.config.addresses import split_address
from hierfl.errors import ConfigError, LinkError, ParentUnreachable
from hierfl.link.channel_options import HEARTBEAT_S
from hierfl.link.connector import MethodNotServed, ParentConnector
from hierfl.link.frames import PROBE_METHOD
from hierfl.link.tls_probe import HANDSHAKE_TIMEOUT_S, find_trust_problem, is_tls_server
from hierfl.tls.policy import is_loopback_address

log = logging.getLogger(__name__)

SERVER_PATIENCE_S = 600.0
"""Seconds for which a client or an edge waits for its server."""


class FoundServer(NamedTuple):
    """A server that listens.

    Attributes:
        tls: the TLS for it; None: plain text.
        is_unchanged: whether it lacks hierfl's protocol, and so is taken for Flower's own.
    """

    tls: grpc.ChannelCredentials | None
    is_unchanged: bool


def _parse_address(address: str) -> tuple[str, int]:
    try:
        return split_address(address)
    except ValueError as error:
        raise ConfigError("server_address", f"{address!r} {error}") from None


def make_server_tls(
    address: str, pair: tuple[bytes, bytes] | None
) -> grpc.ServerCredentials | None:
    """Return TLS for a certificate and its key, both PEM; without, warn unless on loopback."""
    _parse_address(address)
    if pair is not None:
        certificate, key = pair
        if b"BEGIN CERTIFICATE" not in certificate or b"PRIVATE KEY" not in key:
            raise ConfigError("certificates", "expected a certificate and then its key, as PEM")
        return grpc.ssl_server_credentials([(key, certificate)])
    if not is_loopback_address(address):
        log.warning(
            "warning: %s has no TLS, so others in the network can read and change the models. "
            "Pass `certificates` to start_server, and --ssl-certfile and --ssl-keyfile to an edge.",
            address,
        )
    return None


def wait_for_server(
    address: str,
    root_certificates: bytes | str | Path | None,
    insecure: bool | None = None,
    patience: float = SERVER_PATIENCE_S,
) -> grpc.ChannelCredentials | None:
    """Like `find_server`, for a server that must be hierfl's; return the TLS for it."""
    server = find_server(address, root_certificates, insecure, patience)
    if server.is_unchanged:
        hint = (
            "Write `import hierfl.flower as fl` in the server's script too,\n"
            "or `import flwr as fl` in this one."
        )
        raise LinkError(f"the server at {address} is not hierfl's", hint)
    return server.tls


def find_server(
    address: str,
    root_certificates: bytes | str | Path | None,
    insecure: bool | None = None,
    patience: float = SERVER_PATIENCE_S,
) -> FoundServer:
    """Wait until a server listens, and find out of which kind it is.

    Args:
        address: "host:port" of the server.
        root_certificates: the certificates to trust, as PEM or as its file.
        insecure: whether to use plain text; None: unless there are `root_certificates`.
        patience: the most seconds to wait.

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
    _parse_address(address)
    tls = None
    if root_certificates is not None or insecure is False:
        tls = grpc.ssl_channel_credentials(root_certificates)
    timeout = min(max(patience, HANDSHAKE_TIMEOUT_S), HEARTBEAT_S)

    def probe(channel: grpc.Channel) -> None:
        try:
            channel.unary_unary(PROBE_METHOD)(b"", timeout=timeout)
        except grpc.RpcError as error:
            if error.code() == grpc.StatusCode.UNAVAILABLE:
                _check_tls(address, tls is not None, root_certificates)
            raise

    try:
        ParentConnector(
            address, "this process", patience=patience, server_tls=tls
        ).call_with_retries(probe)
    except MethodNotServed:
        return FoundServer(tls, is_unchanged=True)
    except ParentUnreachable as error:
        problem = error.message.replace("this process has no parent", "there is no server", 1)
        raise LinkError(problem, "Is it running, and reachable from this machine?") from None
    return FoundServer(tls, is_unchanged=False)


def _check_tls(address: str, uses_tls: bool, root_certificates: bytes | None) -> None:
    """Raise an error if a server answers, but its TLS does not suit this client."""
    if not uses_tls:
        if is_tls_server(address):
            raise ConfigError("root_certificates", f"they are needed, since {address} uses TLS")
    elif problem := find_trust_problem(address, root_certificates):
        hint = "It needs a certificate for this host name, signed by one of root_certificates."
        raise LinkError(f"TLS with {address} has failed: {problem}", hint)
