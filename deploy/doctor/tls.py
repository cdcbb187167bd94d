"""Checks of certificates, clocks, and whether a parent would admit a node."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime

import grpc
from cryptography.x509 import load_der_x509_certificate, load_pem_x509_certificate

from hierfl.config import Config
from hierfl.config.digest import digest
from hierfl.deploy.doctor.finding import Finding, failed, failure, ok, warning
from hierfl.deploy.doctor.network import REACH_S, way
from hierfl.errors import HierflError, LinkError, shortened
from hierfl.link import frames
from hierfl.link import link_pb2 as pb
from hierfl.link.caller import Caller, handshake
from hierfl.link.frames import PROBE_METHOD
from hierfl.link.parent_options import proxy_to
from hierfl.tls.identity import (
    EARLY,
    Identity,
    ParentCredentials,
    common_name,
    expiring,
    is_issued_by,
)
from hierfl.tls.policy import identity, revocation_file, revocations

ASTRAY_S = 10.0
"""Clocks that differ by more get a warning: the nodes' logs cannot be compared."""


def certificate(config: Config, node: str) -> Finding:
    """Check a node's certificate."""
    what = f"TLS of {node}"
    try:
        mine = identity(config, node)
    except HierflError as error:
        return failed(what, error)
    if mine is None:
        return ok(what, "none: the topology allows plain text")
    own = load_pem_x509_certificate(mine.certificate)
    if soon := expiring(own):
        return warning(
            what,
            f"the certificate {soon}.",
            "Renew it with `hierfl certs TOPOLOGY --out DIR --renew` and copy it here.",
        )
    return ok(what, f"the certificate is valid until {own.not_valid_after_utc:%Y-%m-%d}")


def revoked(config: Config) -> Finding | None:
    """Check the list of revoked certificates; None: there is none on this machine."""
    file = revocation_file(config)
    if file is None or not file.exists():
        return None
    what = "revoked certificates"
    try:
        listed = revocations(config)
    except LinkError as error:
        return failed(what, error)
    nodes = [name for name in config.tree.roles if listed is not None and listed.holds(name, None)]
    return ok(what, f"{file} excludes {', '.join(nodes[:20]) or 'single certificates'}")


def welcome(config: Config, node: str, model: str = "") -> Iterator[Finding]:
    """Check that a parent is up, that it would admit a node, and that the clocks agree.

    A parent that answers is asked over one connection, which it does not count as a fault. Further
    checks are made only if it does not answer.

    Args:
        config: the configuration; its security.certs, if set, must be valid for the node.
        node: its name.
        model: the fingerprint of the node's model, "" if it has none.
    """
    mine, parent = identity(config, node), config.tree.parent_of(node)
    key, address = f"{config.tree.key_of(parent)}.address", config.address_of(parent)
    hello = frames.hello(
        node, run="", model=model, plan=digest(config).to_text(), federation=config.name
    )
    try:
        credentials = mine.for_parent(parent) if mine else None
        proxy = proxy_to(config, parent)
        verdict = request(address, hello, 2 * REACH_S, credentials, proxy)
    except LinkError as error:
        reached = way(parent, key, address)
        yield reached
        if reached.grade == "ok":
            yield failure(f"admission by {parent}", f"{error}.", _stranger(mine, address))
        yield alone(config, node)
        return
    yield ok(f"to {parent}", f"{address} answers")
    yield _word(node, parent, verdict)
    yield clocks(parent, verdict, certified=mine is not None)


def _word(node: str, parent: str, verdict: Verdict) -> Finding:
    what = f"admission by {parent}"
    match verdict.code:
        case pb.Goodbye.UNSPECIFIED:
            return ok(what, f"{node} would be admitted")
        case pb.Goodbye.BUSY:
            return ok(what, f"{verdict.reason}, so it is running")
    return failure(
        what,
        f"{node} would be refused: {verdict.reason}.",
        "Use the same topology file, hierfl version and user code on both machines.",
    )


def clocks(parent: str, verdict: Verdict, certified: bool) -> Finding:
    """Check the difference between this machine's clock and the parent's."""
    offset, error = verdict.clock_offset, verdict.clock_error
    text = f"is {abs(offset):.1f} s {'behind' if offset > 0 else 'ahead of'} that of {parent}"
    if abs(offset) - error <= ASTRAY_S:
        return ok("clock", f"{text} (within {error:.1f} s)")
    remedy = "Enable network time on both machines (`timedatectl set-ntp true`)."
    if certified and abs(offset) - error > EARLY.total_seconds():
        allowed = f"{EARLY.total_seconds() / 60:.0f} minutes"
        return failure("clock", f"{text}; certificates allow a difference of {allowed}.", remedy)
    return warning("clock", f"{text}; logs cannot be compared.", remedy)


def alone(config: Config, node: str) -> Finding:
    """Report a node's clock where there is no parent to compare it with.

    A clock that is before the start of the certificate's validity is found with the certificate.
    """
    now, mine = datetime.now(UTC), identity(config, node)
    text = f"says {now:%Y-%m-%d %H:%M:%S} UTC; not compared with another clock"
    if mine is not None:
        made = load_pem_x509_certificate(mine.certificate).not_valid_before_utc + EARLY
        text += f", {(now - made).days} days after the certificate was created"
    return ok("clock", text)


# -- the node that answers in place of the parent --------------------------------------------------


def _stranger(mine: Identity | None, address: str) -> str:
    """Return what to do if the node at an address does not answer like the parent."""
    if mine is None:
        return "Run the same hierfl at both, and set security.certs at both or at neither."
    try:
        shown = load_der_x509_certificate(handshake(address, REACH_S) or b"")
    except (OSError, ValueError):  # it shows no certificate
        return "Set security.certs at both, and check that it is a hierfl node of this version."
    of = (
        "of this CA" if is_issued_by(shown, load_pem_x509_certificate(mine.ca)) else "of another CA"
    )
    starts, ends = shown.not_valid_before_utc, shown.not_valid_after_utc
    return (
        f"It shows the certificate of {common_name(shown)!r}, {of}, valid from {starts:%Y-%m-%d} "
        f"to {ends:%Y-%m-%d}. Correct the address, or copy all certificates from the same DIR of "
        "`hierfl certs TOPOLOGY --out DIR`."
    )


# -- a hello that only asks ------------------------------------------------------------------------


@dataclass(frozen=True)
class Verdict:
    """The parent's reply.

    Attributes:
        code: the code of the goodbye that the hello would get; UNSPECIFIED if it is valid.
        reason: the reason of this goodbye.
        clock_offset: seconds by which the parent's clock is ahead of this machine's.
        clock_error: the maximum error of `clock_offset`: half of the round-trip time, in seconds.
    """

    code: pb.Goodbye.Code
    reason: str
    clock_offset: float
    clock_error: float


def request(
    address: str,
    hello: bytes,
    timeout: float,
    credentials: ParentCredentials | None = None,
    proxy: str | None = None,
) -> Verdict:
    """Send a hello to a parent, and return its reply, without a connection of the child.

    The parent checks the hello as usual, before a run or during one, and adds its time.

    Args:
        address: "host:port" of the parent.
        hello: the first frame of the child.
        timeout: seconds in total.
        credentials: this node's certificate and key for the parent; None: plain text.
        proxy: see `Caller`.

    Raises:
        LinkError: if the parent does not reply, or has no valid certificate.
    """
    deadline = time.monotonic() + timeout
    with Caller(address, "", credentials=credentials, proxy=proxy).channel() as channel:
        call = channel.unary_unary(PROBE_METHOD, response_deserializer=pb.Verdict.FromString)
        try:
            call(hello, timeout=timeout)  # the first one also opens the connection
            sent_at = time.time()
            answer = call(hello, timeout=max(0.1, deadline - time.monotonic()))
            received_at = time.time()
        except grpc.RpcError as error:
            if error.code() == grpc.StatusCode.UNIMPLEMENTED:
                raise LinkError(
                    f"the server at {address} is not a parent, or has another version of hierfl"
                ) from None
            details = error.details() or error.code().name
            raise LinkError((credentials and credentials.explain(details)) or details) from None
    offset = answer.time - (sent_at + received_at) / 2
    return Verdict(answer.code, shortened(answer.reason), offset, (received_at - sent_at) / 2)
