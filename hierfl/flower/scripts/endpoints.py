"""Checks Flower's arguments for addresses and TLS, and turns them into the options of a link."""

from __future__ import annotations

import logging
import re
import socket
import time
from pathlib import Path

import grpc

from hierfl.config.addresses import split_address
from hierfl.errors import ConfigError, LinkError
from hierfl.link.connector import HANDSHAKE_TIMEOUT_S, ParentConnector, is_tls_server
from hierfl.link.frames import WAIT_METHOD
from hierfl.process.log_throttle import RepeatedLineFilter
from hierfl.tls.policy import is_loopback_address

log = logging.getLogger(__name__)

SERVER_PATIENCE_S = 600.0
"""Seconds for which a client or an edge waits for its server."""

SERVER_POLL_S = 0.5

_TLS_REJECTION = re.compile("certificate|verification|wrong_version|security conn", re.IGNORECASE)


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
    """Wait until a server listens, and return the TLS for it; None: plain text.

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
    deadline = time.monotonic() + patience
    lines = RepeatedLineFilter(log.warning)
    while problem := _find_connection_problem(address):
        if time.monotonic() > deadline:
            hint = "Is it running, and reachable from this machine?"
            raise LinkError(f"there is no server at {address}: {problem}", hint)
        lines.submit_line(f"waiting for the server at {address}: {problem}")
        time.sleep(SERVER_POLL_S)
    tls = None
    if root_certificates is not None or insecure is False:
        tls = grpc.ssl_channel_credentials(root_certificates)
    _check_server(address, tls)
    return tls


def _find_connection_problem(address: str) -> str:
    host, port = _parse_address(address)
    # Scripts often call the address that the server listens at, which gRPC takes for this machine.
    host = "localhost" if host in ("::", "0.0.0.0") else host
    try:
        socket.create_connection((host, port), HANDSHAKE_TIMEOUT_S).close()
    except OSError as error:
        return error.strerror or str(error)
    return ""


def _check_server(address: str, tls: grpc.ChannelCredentials | None) -> None:
    """Fail at once where the link would try for minutes; other faults are left to the link."""
    with ParentConnector(address, "", server_tls=tls).create_channel() as channel:
        try:
            channel.unary_unary(WAIT_METHOD)(b"", timeout=HANDSHAKE_TIMEOUT_S)
        except grpc.RpcError as error:
            details = str(error.details())
        else:
            return
    if "method not found" in details.lower():
        hint = "Write `import hierfl.flower as fl` in the server's script, too."
        raise LinkError(f"the server at {address} is not hierfl's", hint)
    if tls is not None and _TLS_REJECTION.search(details):
        hint = "It needs a certificate for this host name, signed by one of root_certificates."
        raise LinkError(f"TLS with {address} has failed: {details}", hint)
    if tls is None and is_tls_server(address):
        raise ConfigError("root_certificates", f"they are needed, since {address} uses TLS")
