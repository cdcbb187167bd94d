"""How a child calls its parent: what it says of itself, and when it tries again or gives up.

This is the same whether it registers, enrols, opens its stream or waits for the next run.
"""

from __future__ import annotations

import logging
import random
import socket
import ssl
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypedDict, TypeVar

import grpc

from hierfl.config.addresses import split
from hierfl.errors import (
    LinkError,
    NoParent,
    ParentFailed,
    PeerRefused,
    RunFailed,
    RunIsOver,
    shortened,
)
from hierfl.link import frames
from hierfl.link import link_pb2 as pb
from hierfl.link.channel_options import HEARTBEAT_S, MAX_CALL_BYTES, client_options
from hierfl.process.log_throttle import NewLines
from hierfl.tls.identity import TOO_EARLY, ParentCredentials, open_channel

log = logging.getLogger(__name__)

T = TypeVar("T")

SHORTEST_PAUSE_S, LONGEST_PAUSE_S = 0.05, 10.0
"""The limits of the pause between two tries, which is half of the time without a parent so far."""

EAGERNESS = 10
"""A child that was never admitted tries so many times as often: its parent may be starting."""

DUPLICATE_TIMEOUT_S = 20.0
"""Seconds after which a duplicate process, whose name another one uses, stops to look for a parent
that is gone."""

HANDSHAKE_S = 2.0


class Busy(Exception):
    """The child should try again later; the message is the reason."""


class NotServed(PeerRefused):
    """The parent is there, but does not have this method now."""


class CallerOptions(TypedDict, total=False):
    """The optional arguments of `Caller`."""

    plan: str
    common: str
    token: str
    federation: str
    instance: str
    patience: float
    heartbeat: float
    credentials: ParentCredentials | None
    proxy: str | None


@dataclass
class Caller:
    """A child that calls its parent.

    Attributes:
        address: "host:port" of the parent.
        name: this node's name in the topology.
        plan: fingerprint of this node's configuration.
        common: what this node has in common with all, `Common.to_text`; "" if it is unknown.
        token: the run's secret, if the parent requires one.
        federation: the name of this node's federation.
        instance: identifies this process; see `Hello`.
        patience: seconds without a parent after which it gives up.
        heartbeat: seconds after which a connection whose parent does not respond is closed.
        credentials: this node's certificate and key for the parent; None: plain text.
        proxy: the URL of the HTTP proxy that leads to the parent; None: the connection is direct.
    """

    address: str
    name: str
    plan: str = ""
    common: str = ""
    token: str = ""
    federation: str = ""
    instance: str = ""
    patience: float = 600.0
    heartbeat: float = HEARTBEAT_S
    credentials: ParentCredentials | None = None
    proxy: str | None = None

    @property
    def claims(self) -> dict[str, str]:
        """What the child says of itself in each call: fields of `Hello`."""
        names = "name", "plan", "common", "token", "federation", "instance"
        return {name: getattr(self, name) for name in names}

    def hello(self) -> pb.Hello:
        """Return its hello for a call that is no stream."""
        return frames.introduction(**self.claims)

    def channel(self, limit: int = MAX_CALL_BYTES, api: Any = grpc) -> Any:
        """Return a new channel of `grpc` or `grpc.aio`, for messages of at most `limit` bytes."""
        options = client_options(limit, self.heartbeat, self.proxy)
        return open_channel(self.address, options, self.credentials, api)

    def persist(self, attempt: Callable[[Any], T], tries: Tries | None = None) -> T:
        """Call a function with a new channel until it raises neither `Busy` nor gRPC's error.

        Raises:
            NotServed: if the parent does not have the method.
            HierflError: see `Tries`.
        """
        tries = tries or Tries(self)
        while True:
            with self.channel() as channel:
                try:
                    return attempt(channel)
                except Busy as busy:
                    reason = str(busy)
                except grpc.RpcError as error:
                    if error.code() == grpc.StatusCode.UNIMPLEMENTED:
                        raise NotServed(f"the parent at {self.address} has no such call") from None
                    reason = tries.explain(error)
            time.sleep(tries.pause(reason))

    def dismissed(self, goodbye: pb.Goodbye) -> Exception:
        """Return what a goodbye of the parent means."""
        reason = shortened(goodbye.reason)
        match goodbye.code:
            case pb.Goodbye.DONE:
                return RunIsOver(reason)
            case pb.Goodbye.BUSY | pb.Goodbye.BREACH:
                return Busy(reason)
            case pb.Goodbye.FAILED:
                return ParentFailed(reason)
            case _:
                return PeerRefused(f"the parent at {self.address} refused {self.name}: {reason}")


class Tries:
    """The tries of a child to reach its parent: it says why they fail, and gives up after a time.

    Args:
        caller: the child.
        say: logs a line.

    Attributes:
        is_known: whether this process has been admitted before. Then a wrong certificate may be
            temporary, and another process with its name may be its own last connection.
    """

    is_known = False

    def __init__(self, caller: Caller, say: Callable[[str], None] = log.warning) -> None:
        self.caller = caller
        self._lines = NewLines(say)
        self.renew()

    def renew(self) -> None:
        """Note that the parent was there until now."""
        self._since = time.monotonic()
        self._taken_at: float | None = None  # when the parent said so last

    def explain(self, error: grpc.RpcError) -> str:
        """Return why a call has failed; this may block for `HANDSHAKE_S` seconds.

        Raises:
            PeerRefused: if the parent does not admit the child.
            LinkError: if another try would fail, too.
        """
        child, code = self.caller, error.code()
        details = str(error.details() or code.name)
        if code in (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.ALREADY_EXISTS):
            raise child.dismissed(pb.Goodbye(code=pb.Goodbye.REFUSED, reason=details)) from None
        if code == grpc.StatusCode.RESOURCE_EXHAUSTED:
            raise LinkError(
                f"a frame between {child.name} and its parent at {child.address} is longer than "
                f"the link allows: {details}"
            ) from error
        reason = child.credentials and child.credentials.explain(details)
        if reason and reason.endswith(TOO_EARLY):  # a Pi has no time until a server answers
            self.renew()
        elif reason and not self.is_known:
            raise LinkError(
                f"{child.name} does not trust {child.address}: {reason}",
                "Is the address right? The certificates of all nodes must come from the same\n"
                "`hierfl certs TOPOLOGY --out DIR`, and must not have expired.",
            ) from error
        if not (self.is_known or child.credentials or child.proxy) and speaks_tls(child.address):
            return f"the parent at {child.address} uses TLS: set security.certs here too"
        return reason or details

    def pause(self, reason: str) -> float:
        """Say why there is no parent yet, and return the seconds until the next try.

        Raises:
            NoParent: there was no parent for too long.
            RunFailed: the same, and another process with this name is or was connected.
        """
        name, address, now = self.caller.name, self.caller.address, time.monotonic()
        taken, waited = frames.ALREADY_CONNECTED.format(name=name), now - self._since
        if reason == taken and not self.is_known:
            self._taken_at = now
        is_late = waited > self.caller.patience
        if self._taken_at is not None:
            is_gone = now - self._taken_at > DUPLICATE_TIMEOUT_S
            if is_late or is_gone:
                rest = ", and the parent is gone" if is_gone else f" to {address}"
                raise RunFailed(
                    f"{name} did not take part: {taken}{rest}",
                    "Another process with this name takes part. Start only one.",
                )
        if is_late:
            raise NoParent(
                f"{name} has no parent at {address}: {reason}",
                "Is the parent running? Is its address right, and reachable from this machine?\n"
                "Is security.certs set at both nodes, or at neither?",
            )
        self._lines.note(waiting_line(self.caller, reason))
        pause = min(waited / 2, LONGEST_PAUSE_S) / (1 if self.is_known else EAGERNESS)
        # Nodes come back at different times; no result of the run depends on it.
        return max(pause, SHORTEST_PAUSE_S) * random.Random().uniform(0.5, 1.0)


def waiting_line(caller: Caller, reason: str) -> str:
    """Return what a child says that tries again."""
    if reason == frames.ALREADY_CONNECTED.format(name=caller.name):
        return f"{reason} to {caller.address}: waiting until that process has ended"
    return f"no parent at {caller.address} yet: {reason}"


def speaks_tls(address: str) -> bool:
    """Return whether a TLS server listens at "host:port", with any certificate."""
    try:
        handshake(address, HANDSHAKE_S)
    except ssl.SSLError as error:  # an alert comes from a TLS server
        return "ALERT" in (error.reason or "")
    except OSError:
        return False
    return True


def handshake(address: str, timeout: float) -> bytes | None:
    """Return the certificate, DER, that a server shows; it is not checked.

    Raises:
        OSError: if no TLS server answers at "host:port" within `timeout` seconds.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    with socket.create_connection(split(address), timeout) as end, context.wrap_socket(end) as tls:
        return tls.getpeercert(binary_form=True)
