"""Finds out whether a server speaks TLS, and why its certificate is not trusted.

gRPC reports a failed handshake only as text. This module makes its own handshake with Python's
`ssl`, whose errors have types.
"""

from __future__ import annotations

import socket
import ssl
from http.client import HTTPConnection, HTTPException

from hierfl.config.addresses import is_wildcard, split_address
from hierfl.link.proxy import HttpProxy

HANDSHAKE_TIMEOUT_S = 2.0


def is_tls_server(address: str, proxy: HttpProxy | None = None) -> bool:
    """Return whether a TLS server listens at "host:port", with any certificate."""
    try:
        fetch_server_certificate(address, HANDSHAKE_TIMEOUT_S, proxy)
    except ssl.SSLError as error:  # an alert comes from a TLS server
        return "ALERT" in (error.reason or "")
    except (OSError, ValueError, HTTPException):
        return False
    return True


def fetch_server_certificate(
    address: str, timeout: float, proxy: HttpProxy | None = None
) -> bytes | None:
    """Return a TLS server's certificate in DER format, without verifying it.

    Raises:
        OSError: if no TLS server answers at "host:port" within `timeout` seconds.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    with _connect(address, timeout, proxy) as connection, context.wrap_socket(connection) as tls:
        return tls.getpeercert(binary_form=True)


def find_trust_problem(
    address: str, root_certificates: bytes | None, proxy: HttpProxy | None = None
) -> str:
    """Return why the server at "host:port" cannot be trusted; "" if it can, or does not answer.

    Args:
        address: the server's address, whose host must be in the server's certificate.
        root_certificates: the certificates to trust, PEM; None: the certificates that this machine
            trusts.
        proxy: leads to the server; None: the connection is direct.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols(["h2"])
    try:
        if root_certificates is None:
            context.load_default_certs()
        else:
            context.load_verify_locations(cadata=root_certificates.decode("ascii", "ignore"))
    except (ssl.SSLError, ValueError):
        return "root_certificates has no certificate as PEM"
    try:
        with _connect(address, HANDSHAKE_TIMEOUT_S, proxy) as connection:
            context.wrap_socket(connection, server_hostname=split_address(address)[0]).close()
    except ssl.SSLCertVerificationError as error:
        return f"certificate verification failed: {error.verify_message}"
    except ssl.SSLError as error:
        return "it does not use TLS" if error.reason == "WRONG_VERSION_NUMBER" else ""
    except (OSError, ValueError, HTTPException):
        pass
    return ""


def _connect(address: str, timeout: float, proxy: HttpProxy | None) -> socket.socket:
    host, port = split_address(address)
    if proxy is None:
        # Scripts often call the address at which their server listens, and gRPC allows that.
        return socket.create_connection(("localhost" if is_wildcard(host) else host, port), timeout)
    tunnel = HTTPConnection(proxy.address, timeout=timeout)
    tunnel.set_tunnel(host, port, proxy.headers)
    try:
        tunnel.connect()
    except BaseException:
        tunnel.close()
        raise
    connection: socket.socket = tunnel.sock
    return connection
