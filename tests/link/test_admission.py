"""Which children a parent admits, and the replies to all others."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from queue import SimpleQueue

import grpc
import pytest

from hierfl.config.environment import EnvironmentFingerprint
from hierfl.link import frames
from hierfl.link import link_pb2 as pb
from hierfl.link.admission import REFUSAL_DELAY_S
from hierfl.link.link_grid import LinkGrid
from hierfl.link.versions import PROTOCOL_VERSION
from tests.link.raw import RawChild, hello
from tests.link.trees import (
    LIMIT_S,
)

MAX_FRAME = 100_000


@pytest.fixture
def grid() -> Iterator[LinkGrid]:
    with LinkGrid("127.0.0.1:0", ["a", "b"], plan="plan") as grid:
        yield grid


@pytest.fixture
def address(grid: LinkGrid) -> str:
    return grid.open(model="model", run="run-7", max_frame=MAX_FRAME)


def test_a_child_is_welcomed(grid: LinkGrid, address: str) -> None:
    assert grid.missing() == ["a", "b"] and grid.get_node_ids() == []
    with RawChild(address, hello("b", model="model", plan="plan", run="run-6")) as child:
        assert child.welcomed() == pb.Welcome(
            run="run-7",
            node_id=2,
            model="model",
            max_frame=MAX_FRAME,
        )
        assert grid.missing() == ["a"] and grid.get_node_ids() == [2]
        assert grid.wait_for_children(0.01) == ["a"]
    assert grid.faults().rejected == 0


def test_a_child_with_other_code_is_refused(
    grid: LinkGrid, caplog: pytest.LogCaptureFixture
) -> None:
    cloud = EnvironmentFingerprint(code={"nets.py": "1"}, packages={"torch": "2.13.0"})
    address = grid.open(common=cloud.to_text())
    with RawChild(
        address, hello("a", common=EnvironmentFingerprint({"nets.py": "2"}).to_text())
    ) as child:
        reason = child.dismissed().reason
        assert reason.startswith("nets.py at a differs from the cloud's: copy the same files")
    same = EnvironmentFingerprint({"nets.py": "1"}, packages={"torch": "2.9.1"})
    with RawChild(address, hello("a", common=same.to_text())) as child:
        assert EnvironmentFingerprint.from_text(child.welcomed().common) == cloud
    assert "a has torch 2.9.1 (the cloud 2.13.0)" in caplog.text


def test_presence_changes_are_reported() -> None:
    seen = SimpleQueue[object]()
    grid = LinkGrid("127.0.0.1:0", ["a"], on_presence=lambda *change: seen.put(change))
    with grid, RawChild(grid.open(), hello("a")) as child:
        assert seen.get(timeout=LIMIT_S) == ("a", True)
        child.finish()
        assert seen.get(timeout=LIMIT_S) == ("a", False)


OTHER = PROTOCOL_VERSION + 1


@pytest.mark.parametrize(
    ("first", "reason"),
    [
        (hello("a", protocol=OTHER), f"'a' uses version {OTHER} of the protocol"),
        (hello("a", protocol=0), "'a' uses another version of the protocol"),
        (hello("a", model="another"), "a has another model"),
        (hello("a", plan="another"), "a has another configuration"),
        (hello("mallory"), "this node has no child with the name 'mallory'"),
        (hello(""), "this node has no child with the name ''"),
        (hello("x" * 5000), "x" * 64 + "...'"),
        (frames.encode_message(b"x"), "the first frame is not a hello"),
        (frames.encode_progress(b"x"), "the first frame is not a hello"),
        (frames.encode_goodbye(pb.Goodbye.DONE, ""), "the first frame is not a hello"),
        (b"GET / HTTP/1.1\r\n\r\n", "it sent 18 bytes that are not a frame"),
        (b"", "it sent a frame of an unknown kind, 0 bytes"),
        (b"\x7a\x03abc", "it sent a frame of an unknown kind, 5 bytes"),
    ],
    ids=lambda value: value[:40] if isinstance(value, str) else "",
)
def test_invalid_children_are_refused(
    grid: LinkGrid, address: str, first: bytes, reason: str
) -> None:
    with RawChild(address, first) as child:
        goodbye = child.dismissed()
    assert goodbye.code == pb.Goodbye.REFUSED
    assert reason in goodbye.reason and len(goodbye.reason) < 300
    assert grid.faults().rejected == 1
    with RawChild(address, hello("a")) as child:
        assert child.welcomed().node_id == 1


def test_a_stream_that_ends_before_its_hello(grid: LinkGrid, address: str) -> None:
    with RawChild(address) as child:
        child.finish()
        assert child.dismissed().reason == "the stream ended before its hello"
    assert grid.faults().rejected == 1


def test_a_peer_without_a_hello_is_told_to_try_again() -> None:
    with LinkGrid("127.0.0.1:0", ["a"], heartbeat=0.5) as grid, RawChild(grid.open()) as child:
        goodbye = child.dismissed()
        assert goodbye.code == pb.Goodbye.BUSY and "raise quorum.heartbeat" in goodbye.reason
        assert grid.faults().rejected == 0


def test_a_first_frame_that_is_too_long_is_not_read(grid: LinkGrid, address: str) -> None:
    with RawChild(address, hello("x" * MAX_FRAME)) as child:
        with pytest.raises(grpc.RpcError) as caught:
            child.read()
        assert caught.value.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
    with RawChild(address, hello("a")) as child:
        assert child.welcomed().node_id == 1


def test_refusals_are_delayed(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    delays = []
    call_later = asyncio.BaseEventLoop.call_later

    def record_delay(loop, delay, *arguments, **options):
        delays.append(delay)
        return call_later(loop, delay, *arguments, **options)

    monkeypatch.setattr(asyncio.BaseEventLoop, "call_later", record_delay)
    with RawChild(address, hello("mallory")) as child:
        assert child.dismissed().code == pb.Goodbye.REFUSED
    with grpc.insecure_channel(address) as channel:
        channel.unary_unary(frames.PROBE_METHOD)(hello("mallory"), timeout=LIMIT_S)
    assert delays.count(REFUSAL_DELAY_S) == 2
