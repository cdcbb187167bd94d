"""Between runs, only an answer of the parent counts as a refusal, after which pauses are long."""

from __future__ import annotations

import socket
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace

import pytest

from hierfl.config import load_config
from hierfl.link import connector, run_waiter
from hierfl.link.connector import ParentConnector
from hierfl.link.link_grid import LinkGrid
from hierfl.tls.authority import make_certificates
from hierfl.tls.identity import NodeIdentity
from tests.link.raw import Wire

IDLE_HEARTBEAT_S = 10.0


@pytest.fixture(scope="module")
def certs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("certs")
    for federation in ("ours", "other"):
        make_certificates(load_config(None), folder / federation)
    return folder


def follow_attempts(monkeypatch, caplog, address, identity):
    """Return the longest pause and the last log line of real attempts, in virtual time."""
    pauses = []

    def sleep(seconds):
        pauses.append(seconds)
        if len(pauses) == 6:
            raise InterruptedError

    # Each attempt seems to take long, so that a few of them reach the limit of the pauses.
    clock = SimpleNamespace(monotonic=lambda: 1e3 * len(pauses), time=lambda: 0.0, sleep=sleep)
    monkeypatch.setattr(connector, "time", clock)
    monkeypatch.setattr(run_waiter, "time", clock)
    credentials = identity.make_parent_credentials("east")
    link = ParentConnector(
        address, "east-0", credentials=credentials, idle_heartbeat=IDLE_HEARTBEAT_S
    )
    with caplog.at_level("INFO", run_waiter.log.name), suppress(InterruptedError):
        run_waiter.RunWaiter(link).wait()
    return max(pauses), caplog.messages[-1]


def test_a_forwarder_without_its_far_end_is_an_absent_parent(certs, monkeypatch, caplog):
    identity = NodeIdentity.from_folder(certs / "ours", "east-0")
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        with Wire(f"127.0.0.1:{unused.getsockname()[1]}") as wire:
            pause, line = follow_attempts(monkeypatch, caplog, wire.address, identity)
    assert pause == IDLE_HEARTBEAT_S
    assert "certificate" not in line


class BreakingWire(Wire):
    """Breaks its first connections, as a parent that is still starting does."""

    breaks = 0

    def _connect(self, near):
        self.breaks -= 1
        if self.breaks >= 0:
            raise ConnectionRefusedError
        return super()._connect(near)


@pytest.mark.parametrize("breaks", [2, 3, 4])
def test_a_parent_that_starts_has_refused_no_certificate(certs, monkeypatch, caplog, breaks):
    identity = NodeIdentity.from_folder(certs / "ours", "east-0")
    parent = NodeIdentity.from_folder(certs / "ours", "east")
    with (
        LinkGrid("127.0.0.1:0", ["east-0"], credentials=parent) as grid,
        BreakingWire(grid.open()) as wire,
    ):
        wire.breaks = breaks
        pause, _ = follow_attempts(monkeypatch, caplog, wire.address, identity)
    assert pause <= IDLE_HEARTBEAT_S
    assert "certificate" not in caplog.text


@pytest.mark.parametrize(
    ("trusted", "says"),
    [("ours", "does not accept the certificate of east-0"), ("other", "this federation's CA")],
)
def test_a_wrong_certificate_is_named_and_tried_rarely(certs, monkeypatch, caplog, trusted, says):
    identity = NodeIdentity.from_folder(certs / "other", "east-0")
    identity = replace(identity, ca=(certs / trusted / "ca.crt").read_bytes())
    parent = NodeIdentity.from_folder(certs / "ours", "east")
    with LinkGrid("127.0.0.1:0", ["east-0"], credentials=parent) as grid, Wire(grid.open()) as wire:
        pause, line = follow_attempts(monkeypatch, caplog, wire.address, identity)
    assert pause == 25 * IDLE_HEARTBEAT_S
    assert says in line


def test_a_refused_child_calls_again_before_the_run_is_due(monkeypatch):
    now = 0.0
    monkeypatch.setattr(run_waiter, "time", SimpleNamespace(monotonic=lambda: now, time=lambda: 0))
    policy = run_waiter._EndlessRetryPolicy(
        ParentConnector("127.0.0.1:1", "pi", idle_heartbeat=540)
    )
    policy.due_at = 86400
    while now < policy.due_at - 60:
        now += policy.compute_delay("pi is already connected")
    assert now < policy.due_at
