"""Checks of certificates, clocks, and whether a parent would admit a node."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime

import grpc
from cryptography.x509 import load_der_x509_certificate, load_pem_x509_certificate

from hierfl.config import Config
from hierfl.config.digest import compute_config_digest
from hierfl.deploy.doctor.finding import (
    DoctorFinding,
    make_failure,
    make_failure_from_error,
    make_ok,
    make_warning,
)
from hierfl.deploy.doctor.network import CONNECT_TIMEOUT_S, check_connectivity, find_proxy
from hierfl.deploy.doctor.packet_size import MTU_REMEDY, check_large_message
from hierfl.errors import HierflError, LinkError, sanitize_peer_message
from hierfl.link import frames
from hierfl.link import link_pb2 as pb
from hierfl.link.connector import ParentConnector
from hierfl.link.frames import PROBE_METHOD
from hierfl.link.host_names import NameNotResolved
from hierfl.link.options import choose_proxy
from hierfl.link.tls_probe import fetch_server_certificate
from hierfl.link.versions import describe_version_mismatch, parse_version_refusal
from hierfl.tls.identity import (
    CLOCK_SKEW_MARGIN,
    NodeIdentity,
    ParentCredentials,
    describe_near_expiry,
    get_common_name,
    is_issued_by,
)
from hierfl.tls.policy import find_revocation_file, load_identity, load_revocation_list

MAX_CLOCK_SKEW_S = 10.0
"""A larger clock difference, in seconds, gets a warning, since logs cannot be compared."""

MAX_REFUSAL_S = 4.0
"""Seconds within which a peer refuses a certificate, even over a satellite link."""

STALLED_HANDSHAKE_REMEDY = (
    "The TLS handshake stalls: the path probably has a smaller MTU and drops ICMP, as behind some "
    f"VPNs. {MTU_REMEDY}"
)


def check_certificate(config: Config, node: str) -> DoctorFinding:
    """Check that a node's certificate can be loaded, is valid and does not expire soon."""
    subject = f"TLS of {node}"
    try:
        node_identity = load_identity(config, node)
    except HierflError as error:
        return make_failure_from_error(subject, error)
    if node_identity is None:
        return make_ok(subject, "none: the topology allows plain text")
    certificate = load_pem_x509_certificate(node_identity.certificate)
    if expiry_warning := describe_near_expiry(certificate):
        return make_warning(
            subject,
            f"the certificate {expiry_warning}.",
            "Renew it with `hierfl certs TOPOLOGY --out DIR --renew` and copy it here.",
        )
    return make_ok(
        subject, f"the certificate is valid until {certificate.not_valid_after_utc:%Y-%m-%d}"
    )


def check_revocation_list(config: Config) -> DoctorFinding | None:
    """Check the list of revoked certificates; return None if this machine has no such list."""
    file = find_revocation_file(config)
    if file is None or not file.exists():
        return None
    subject = "revoked certificates"
    try:
        listed = load_revocation_list(config)
    except LinkError as error:
        return make_failure_from_error(subject, error)
    nodes = [
        name for name in config.tree.roles if listed is not None and listed.is_revoked(name, None)
    ]
    return make_ok(subject, f"{file} excludes {', '.join(nodes[:20]) or 'single certificates'}")


def check_admission(
    config: Config, node: str, model: str = "", parent: str | None = None, common: str = ""
) -> Iterator[DoctorFinding]:
    """Check that a parent is up, that it would admit a node, and that the clocks agree.

    The parent does not count the probes as faults.

    Args:
        config: the configuration; its security.certs, if set, must be valid for the node.
        node: the node's name.
        model: the fingerprint of the node's model, "" if it has none.
        parent: another edge that a device may use; None: the node's own parent.
        common: the node's `EnvironmentFingerprint.to_text`; "": it is not compared.
    """
    node_identity = load_identity(config, node)
    parent = parent or config.tree.parent_of(node)
    key = f"{config.tree.key_of(parent)}.address"
    address = config.address_of(parent)
    hello = frames.encode_hello(
        node,
        run="",
        model=model,
        common=common,
        plan=compute_config_digest(config).to_text(),
        federation=config.name,
    )
    credentials = node_identity.make_parent_credentials(parent) if node_identity else None
    proxy = choose_proxy(config, parent)
    connector = ParentConnector(address, "", credentials=credentials, proxy=proxy)
    began = time.monotonic()
    try:
        verdict = probe_parent(address, hello, 2 * CONNECT_TIMEOUT_S, credentials, proxy)
    except LinkError as error:
        has_stalled = time.monotonic() - began > MAX_REFUSAL_S
        tunnel = find_proxy(config, parent)
        reached = check_connectivity(parent, key, address, tunnel)
        yield reached
        if reached.severity == "ok":
            # A hello can fill a packet, too.
            yield check_large_message(parent, connector) or make_failure(
                f"admission by {parent}",
                f"{error}.",
                "Check the address, and that both nodes have certificates of the same CA, or none."
                if tunnel  # the closer diagnosis needs a direct connection
                else _diagnose_unexpected_peer(node_identity, address, has_stalled),
            )
        yield check_clock(config, node)
        return
    yield make_ok(f"to {parent}", f"{address} answers")
    yield from filter(None, [check_large_message(parent, connector)])
    yield _interpret_verdict(node, parent, verdict)
    yield check_clock_skew(parent, verdict, certified=node_identity is not None)


def _interpret_verdict(node: str, parent: str, verdict: AdmissionVerdict) -> DoctorFinding:
    subject = f"admission by {parent}"
    match verdict.code:
        case pb.Goodbye.UNSPECIFIED:
            return make_ok(subject, f"{node} would be admitted")
        case pb.Goodbye.BUSY:
            return make_ok(subject, f"{verdict.reason}, so it is running")
    if version := parse_version_refusal(verdict.reason):
        mismatch = describe_version_mismatch(parent, version, node)
        return make_failure(
            subject, f"{node} would be refused: {mismatch}.", "Upgrade all nodes together."
        )
    return make_failure(
        subject,
        f"{node} would be refused: {verdict.reason}.",
        "Use the same topology file and user code on both machines.",
    )


def check_clock_skew(parent: str, verdict: AdmissionVerdict, certified: bool) -> DoctorFinding:
    """Check the difference between this machine's clock and the parent's."""
    offset = verdict.clock_offset
    error = verdict.clock_error
    text = f"is {abs(offset):.1f} s {'behind' if offset > 0 else 'ahead of'} that of {parent}"
    if abs(offset) - error <= MAX_CLOCK_SKEW_S:
        return make_ok("clock", f"{text} (within {error:.1f} s)")
    remedy = "Enable network time on both machines (`timedatectl set-ntp true`)."
    if certified and abs(offset) - error > CLOCK_SKEW_MARGIN.total_seconds():
        allowed = f"{CLOCK_SKEW_MARGIN.total_seconds() / 60:.0f} minutes"
        return make_failure(
            "clock", f"{text}; certificates allow a difference of {allowed}.", remedy
        )
    return make_warning("clock", f"{text}; logs cannot be compared.", remedy)


def check_clock(config: Config, node: str) -> DoctorFinding:
    """Report a node's clock where there is no parent to compare it with.

    `check_certificate` already detects a clock that is earlier than the certificate's validity.
    """
    now = datetime.now(UTC)
    node_identity = load_identity(config, node)
    text = f"says {now:%Y-%m-%d %H:%M:%S} UTC; not compared with another clock"
    if node_identity is not None:
        created_at = (
            load_pem_x509_certificate(node_identity.certificate).not_valid_before_utc
            + CLOCK_SKEW_MARGIN
        )
        text += f", {(now - created_at).days} days after the certificate was created"
    return make_ok("clock", text)


# -- the node that answers in place of the parent --------------------------------------------------


def _diagnose_unexpected_peer(
    node_identity: NodeIdentity | None, address: str, has_stalled: bool = False
) -> str:
    """Return what to do if the node at an address does not answer like the parent.

    `has_stalled` says that the probe got no reaction, rather than a prompt refusal.
    """
    if node_identity is None:
        return "Run the same hierfl at both, and set security.certs at both or at neither."
    try:
        peer_certificate = load_der_x509_certificate(
            fetch_server_certificate(address, CONNECT_TIMEOUT_S) or b""
        )
    except TimeoutError:
        return STALLED_HANDSHAKE_REMEDY
    except (OSError, ValueError):  # the peer presents no certificate
        return "Set security.certs at both, and check that it is a hierfl node of this version."
    has_same_ca = is_issued_by(peer_certificate, load_pem_x509_certificate(node_identity.ca))
    if has_same_ca and has_stalled:  # the handshake above has shorter packets than gRPC's
        return STALLED_HANDSHAKE_REMEDY
    issuer = "of this CA" if has_same_ca else "of another CA"
    starts = peer_certificate.not_valid_before_utc
    ends = peer_certificate.not_valid_after_utc
    return (
        f"It shows the certificate of {get_common_name(peer_certificate)!r}, {issuer}, "
        f"valid from {starts:%Y-%m-%d} to {ends:%Y-%m-%d}. "
        "Correct the address, or copy all certificates from the same DIR of "
        "`hierfl certs TOPOLOGY --out DIR`."
    )


# -- probing a parent without joining --------------------------------------------------------------


@dataclass(frozen=True)
class AdmissionVerdict:
    """A parent's answer to a probe: whether it would admit the node, and its clock offset.

    Attributes:
        code: the code of the goodbye that the hello would get; UNSPECIFIED if the hello is valid.
        reason: the reason of this goodbye.
        clock_offset: seconds by which the parent's clock is ahead of this machine's.
        clock_error: the maximum error of `clock_offset`: half of the round-trip time, in seconds.
    """

    code: pb.Goodbye.Code
    reason: str
    clock_offset: float
    clock_error: float


def _open_channel(connector: ParentConnector) -> grpc.Channel:
    try:
        return connector.create_channel()
    except NameNotResolved as error:
        raise LinkError(str(error)) from None


def probe_parent(
    address: str,
    hello: bytes,
    timeout: float,
    credentials: ParentCredentials | None = None,
    proxy: str | None = None,
) -> AdmissionVerdict:
    """Ask a parent whether it would admit a child, without connecting as that child.

    The parent checks the child's first frame (`hello`) as on a real connection, before or during a
    run, and replies with its clock time.

    Args:
        address: "host:port" of the parent.
        hello: the first frame of the child.
        timeout: seconds in total.
        credentials: this node's certificate and key for the parent; None: plain text.
        proxy: see `ParentConnector`.

    Raises:
        LinkError: if the parent does not reply, or has no valid certificate.
    """
    deadline = time.monotonic() + timeout
    with _open_channel(
        ParentConnector(address, "", credentials=credentials, proxy=proxy)
    ) as channel:
        call = channel.unary_unary(PROBE_METHOD, response_deserializer=pb.Verdict.FromString)
        try:
            # The first call also opens the connection, so only the second call is timed.
            call(hello, timeout=timeout)
            sent_at = time.time()
            answer = call(hello, timeout=max(0.1, deadline - time.monotonic()))
            received_at = time.time()
        except grpc.RpcError as error:
            if error.code() == grpc.StatusCode.UNIMPLEMENTED:
                raise LinkError(
                    f"the server at {address} is not a parent, or has another version of hierfl"
                ) from None
            details = error.details() or error.code().name
            raise LinkError(
                (credentials and credentials.explain_tls_error(details)) or details
            ) from None
    # As in NTP, the parent is assumed to have read its clock in the middle of the round trip.
    offset = answer.time - (sent_at + received_at) / 2
    return AdmissionVerdict(
        answer.code, sanitize_peer_message(answer.reason), offset, (received_at - sent_at) / 2
    )
