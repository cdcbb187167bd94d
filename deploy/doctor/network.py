"""Checks of host names, ports and the connection to a parent."""

from __future__ import annotations

import errno
import socket
from collections.abc import Mapping
from contextlib import closing, suppress
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from ipaddress import ip_address
from pathlib import Path

from hierfl.config import Config
from hierfl.config.addresses import is_mdns_name, split_address
from hierfl.deploy.doctor.finding import DoctorFinding, make_failure, make_ok, make_warning
from hierfl.link.options import choose_proxy
from hierfl.link.proxy import HTTPS_PROXY_PROBLEM, HttpProxy, parse_proxy_url
from hierfl.process.container_advice import find_mdns_advice

HOSTS_FILE = Path("/etc/hosts")

PROXY_VARIABLES = tuple(
    name
    for lower in ("grpc_proxy", "http_proxy", "https_proxy", "all_proxy")
    for name in (lower, lower.upper())
)

CONNECT_TIMEOUT_S = 5.0
"""Seconds within which a connection must be established."""


def check_host_name(host: str, listens: bool) -> DoctorFinding | None:
    """Check that a host name resolves; return None if `host` is an IP address.

    Args:
        host: a host name or an address.
        listens: whether a node on this machine listens there for other machines.
    """
    with suppress(ValueError):
        ip_address(host)
        return None
    subject = f"name {host}"
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError as error:
        return make_failure(
            subject,
            f"does not resolve here ({error.strerror}).",
            find_mdns_advice(host)
            or "Correct it in the topology, or add it to DNS or to /etc/hosts of this machine."
            + _describe_hosts_template(),
        )
    addresses = list(dict.fromkeys(str(entry[4][0]) for entry in found))
    text = f"is {', '.join(addresses)}"
    # For a name of mDNS, a node listens at all addresses.
    is_single = listens and not is_mdns_name(host)
    if is_single and host.lower() != "localhost" and ip_address(addresses[0]).is_loopback:
        return make_warning(
            subject,
            f"{text} on this machine: other machines cannot reach a node that listens there.",
            "Remove the name from /etc/hosts (Debian maps it to 127.0.1.1), or use this machine's "
            "address." + _describe_hosts_template(),
        )
    return make_ok(subject, text)


def _describe_hosts_template() -> str:
    """Return a further sentence of advice if cloud-init has written the hosts file; else ""."""
    with suppress(OSError):
        if b"manage_etc_hosts" in HOSTS_FILE.read_bytes():
            return (
                " cloud-init rewrites /etc/hosts at each boot, so also change its template in "
                "/etc/cloud/templates."
            )
    return ""


def check_proxy_variables(environment: Mapping[str, str]) -> DoctorFinding | None:
    """Report proxy environment variables, which hierfl's links ignore; None if none is set."""
    named = [name for name in PROXY_VARIABLES if environment.get(name)]
    if not named:
        return None
    return make_ok(
        "proxy",
        f"{', '.join(named)} {'is' if len(named) == 1 else 'are'} set; nodes connect through a "
        "proxy only if `proxy` in the topology names it",
    )


def check_proxy_url(config: Config) -> DoctorFinding | None:
    """Warn if the topology names a proxy that links cannot use; otherwise return None."""
    if config.proxy is None or parse_proxy_url(config.proxy):
        return None
    return make_warning("proxy", HTTPS_PROXY_PROBLEM, "")


def find_proxy(config: Config, parent: str) -> HttpProxy | None:
    """Return the proxy through which children reach a parent; None if they connect directly."""
    return parse_proxy_url(choose_proxy(config, parent))


def is_local_host(host: str) -> bool:
    """Return whether a host name or IP address belongs to this machine, by binding to it."""
    return _try_bind(host, 0) is None


def check_port(node: str, key: str, address: str) -> DoctorFinding:
    """Check that a node can listen at its address; `key` is the address's key in the topology."""
    host, number = split_address(address)
    subject = f"port {number}"
    if number == 0:
        return make_failure(
            subject,
            f"the kernel would choose the port of {node}, and children on other machines could not "
            "know it.",
            f"Give {key} a port.",
        )
    if (error := _try_bind(host, number)) is None:
        return make_ok(subject, f"is free for {node} at {host}")
    match error.errno:
        case errno.EADDRINUSE:
            text = f"is in use at {host}."
            remedy = (
                f"{node} may be running already; `ss -ltnp sport = :{number}` shows the process. "
                f"Stop it, or change {key} in the topology of all nodes."
            )
        case errno.EADDRNOTAVAIL:
            text = f"{node} should listen at {host}, which is not an address of this machine."
            remedy = f"Run {node} on the machine with this address, or correct {key}."
        case errno.EACCES:
            text = f"only root may listen at port {number}."
            remedy = f"Give {key} a port above 1023."
        case _:
            text = f"{node} cannot listen at {address}: {error.strerror}."
            remedy = f"Correct {key}."
    return make_failure(subject, text, remedy)


def check_connectivity(
    parent: str, key: str, address: str, proxy: HttpProxy | None = None
) -> DoctorFinding:
    """Check that a parent accepts TCP connections.

    Args:
        parent: the parent's name.
        key: the key of its address in the topology.
        address: the parent's "host:port".
        proxy: the proxy that leads to the parent; None: the connection is direct.
    """
    subject = f"to {parent}"
    if split_address(address)[1] == 0:
        return make_failure(subject, f"{address} has no port.", f"Give {key} a port.")
    if proxy is not None:
        return _check_tunnel(parent, address, proxy)
    try:
        socket.create_connection(split_address(address), CONNECT_TIMEOUT_S).close()
    except ConnectionRefusedError:
        text = f"no process listens at {address}."
        remedy = f"Start {parent}: " + (
            "it listens as soon as it starts."
            if parent == "cloud"
            else "it listens once the cloud is up."
        )
    except TimeoutError:
        text = f"{address} does not answer within {CONNECT_TIMEOUT_S:g} s."
        remedy = (
            "Check the address, that the machine is on, and that its firewall allows this port."
        )
    except OSError as error:
        text = f"{address} cannot be reached: {error.strerror}."
        remedy = "Check the address, and that both machines are on the same network."
    else:
        return make_ok(subject, f"a process listens at {address}")
    return make_failure(subject, text, remedy)


def _check_tunnel(parent: str, address: str, proxy: HttpProxy) -> DoctorFinding:
    """Check that a proxy connects to a parent, whose name only the proxy needs to resolve."""
    subject = f"to {parent}"
    what = f"the proxy at {proxy.address}"
    host, port = split_address(proxy.address)
    try:
        with closing(HTTPConnection(host, port, timeout=2 * CONNECT_TIMEOUT_S)) as connection:
            connection.request("CONNECT", address, headers={"Host": address, **proxy.headers})
            with connection.getresponse() as response:
                status = response.status
    except (OSError, HTTPException) as error:
        reason = getattr(error, "strerror", None) or type(error).__name__
        return make_failure(subject, f"{what} does not answer ({reason}).", "Correct `proxy`.")
    if status // 100 == 2:
        return make_ok(subject, f"a process listens at {address}, through {what}")
    match status:
        case HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
            remedy = "Put the right user and password into the URL of `proxy`."
        case HTTPStatus.FORBIDDEN:
            remedy = f"Many proxies allow only port 443: let {parent} be reached there."
        case _:
            remedy = f"Start {parent}, and check that the proxy can resolve and reach its address."
    return make_failure(subject, f"{what} answers {status} for {address}.", remedy)


def _try_bind(host: str, number: int) -> OSError | None:
    """Bind to a host and port as a node's server would; return the error, or None on success."""
    try:
        family, kind, protocol, _, socket_address = socket.getaddrinfo(
            host, number, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )[0]
        with socket.socket(family, kind, protocol) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(socket_address)
    except OSError as error:
        return error
    return None
