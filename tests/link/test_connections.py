"""Several devices of a process on one connection to their parent."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from threading import Event
from typing import Any

import grpc
import grpc.aio
import pytest

from hierfl.config.digest import ConfigDigest
from hierfl.errors import LinkError, PeerRefused
from hierfl.flower.link.voting_client import LinkClient
from hierfl.link import connector, frames, stream_server
from hierfl.link import link_pb2 as pb
from hierfl.link.client import serve_clients
from hierfl.link.connections import ConnectionPool
from hierfl.link.frame_writer import FrameWriter, parse_bundle
from hierfl.link.frames import CHUNK_BYTES, WireFrame
from hierfl.link.link_grid import LinkGrid
from hierfl.link.listener import ParentListener
from hierfl.link.loop import LinkLoop
from hierfl.link.paced_calls import PacedStream
from hierfl.link.pieces import EMPTY_PIECE, FIRST_BATCH_BYTES, MARK
from hierfl.tls.identity import NodeIdentity
from tests.link.nodes import Federation
from tests.link.raw import RawChild, Wire, hello
from tests.link.trees import (
    LIMIT_S,
    Leaf,
    echo_app,
    echoing,
    heard,
)


@pytest.fixture
def loop() -> Iterator[LinkLoop]:
    with LinkLoop() as loop:
        yield loop


@pytest.fixture
def channels(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The channels that were opened."""
    opened, original = [], connector.open_channel

    def note(*arguments: Any) -> Any:
        opened.append(original(*arguments))
        return opened[-1]

    monkeypatch.setattr(connector, "open_channel", note)
    return opened


def devices(
    address: str, loop: LinkLoop, identities: dict[str, NodeIdentity | None]
) -> dict[str, Leaf]:
    """Start devices of one process."""
    connect, found = ConnectionPool(shared=True), {}
    for name, identity in identities.items():
        credentials = identity and identity.make_parent_credentials("cloud")
        found[name] = echoing(address, name, credentials=credentials, loop=loop, connect=connect)
    return found


@pytest.mark.medium
def test_devices_with_certificates_share_a_connection(
    home: Federation, loop: LinkLoop, channels: list[Any]
) -> None:
    with LinkGrid("127.0.0.1:0", ["a", "b"], credentials=home["cloud"]) as grid:
        address = grid.open()
        leaves = devices(address, loop, {name: home[name] for name in "ab"})
        assert not grid.wait_for_children(LIMIT_S)
        assert heard(grid, "all", 1, 2) == ["a heard all", "b heard all"]
    assert [leaf.join() for leaf in leaves.values()] == [None, None]
    assert len(channels) == 1


def test_a_device_cannot_use_a_connection_under_the_name_of_another(
    home: Federation, loop: LinkLoop
) -> None:
    with LinkGrid("127.0.0.1:0", ["a", "b"], credentials=home["cloud"]) as grid:
        both = {"a": home["a"], "b": home["a"]}
        leaves = devices(grid.open(), loop, both)
        refused = leaves["b"].join()
        assert isinstance(refused, PeerRefused)
        assert "its name is 'b', but its certificate is for 'a'" in str(refused)


def test_the_number_of_streams_is_limited(loop: LinkLoop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hierfl.link.stream_server.MAX_REFUSED_STREAMS", 100)
    # On a busy machine, the first refusals would be due before the last stream has been read.
    monkeypatch.setattr("hierfl.link.stream_server.REFUSAL_DELAY_S", 10 * LIMIT_S)
    hello = frames.encode_hello("nobody", run="", model="", plan="")
    bundle = pb.Bundle(parts=[pb.Part(streams=[*range(200), *[7] * 100_000], message=hello)])

    async def ask(address: str) -> int:
        async with grpc.aio.insecure_channel(address) as channel:
            call, answers = channel.stream_stream(frames.ATTACH_ALL_METHOD)(), 0
            await call.write(bundle.SerializeToString())
            while await call.read() is not grpc.aio.EOF:
                answers += 1
            return answers

    with LinkGrid("127.0.0.1:0", ["a"]) as grid:
        assert loop.run(ask(grid.open())).result(LIMIT_S) == 0


def test_a_connection_that_the_parent_ends_is_closed(loop: LinkLoop, channels: list[Any]) -> None:
    async def closed() -> None:
        while channels[0].get_state() is not grpc.ChannelConnectivity.SHUTDOWN:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    with LinkGrid("127.0.0.1:0", ["a"]) as grid:
        assert isinstance(devices(grid.open(), loop, {"x": None})["x"].join(), PeerRefused)
        loop.run(closed()).result(LIMIT_S)


def test_one_thread_serves_all_devices_of_a_process() -> None:
    line, names = ConnectionPool(shared=True), [f"pi-{number}" for number in range(50)]
    with ThreadPoolExecutor(1) as pool:
        with LinkGrid("127.0.0.1:0", names, quorum=1.0) as grid:
            address = grid.open()
            clients = [LinkClient(address, name, echo_app(name), connect=line) for name in names]
            done = pool.submit(lambda: [client.name for client in serve_clients(clients)])
            assert heard(grid, "all", *grid.names) == [f"{name} heard all" for name in names]
        assert sorted(done.result(LIMIT_S)) == sorted(names)


@pytest.mark.parametrize(("count", "keys"), [(2, 100), (2, 2000), (50, 10)])
def test_hellos_beyond_the_first_batch_are_admitted_at_the_first_attempt(
    count: int, keys: int, channels: list[Any]
) -> None:
    plan = ConfigDigest({f"edges.site-{key}": "0123456789ab" for key in range(keys)}).to_text()
    assert count * len(plan) > FIRST_BATCH_BYTES
    names = [f"pi-{number}" for number in range(count)]
    options = {"connect": ConnectionPool(shared=True), "plan": plan, "patience": 5}
    with ThreadPoolExecutor(1) as pool:
        with LinkGrid("127.0.0.1:0", names, quorum=1.0, plan=plan) as grid:
            address = grid.open()
            clients = [LinkClient(address, name, echo_app(name), **options) for name in names]
            done = pool.submit(lambda: [*serve_clients(clients)])
            assert not grid.wait_for_children(LIMIT_S)
        done.result(LIMIT_S)
    assert len(channels) == 1


@pytest.mark.parametrize(
    ("keys", "bytes_per_s"),
    [
        pytest.param(50, None, id="fast link"),
        pytest.param(50, 100_000, id="hellos that take seconds", marks=pytest.mark.medium),
        pytest.param(1000, None, id="hellos beyond the limit of a call", marks=pytest.mark.medium),
    ],
)
def test_all_devices_of_a_process_learn_in_one_call_that_the_run_is_over(
    keys: int, bytes_per_s: int | None, channels: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream_server, "FURTHER_HELLOS_S", 0.0)  # each piece takes longer
    plan = ConfigDigest({f"edges.site-{key}": "0123456789ab" for key in range(keys)}).to_text()
    names = [f"pi-{number}" for number in range(200)]
    options = {"connect": ConnectionPool(shared=True), "plan": plan, "patience": 5}
    listener = ParentListener("127.0.0.1:0", names, plan=plan)
    with closing(listener):
        address = listener.open({}, lambda child: (pb.Goodbye.DONE, ""))
        with Wire(address, bytes_per_s) as wire:
            clients = [LinkClient(wire.address, name, echo_app(name), **options) for name in names]
            assert len([*serve_clients(clients)]) == len(names)
    assert len(channels) == 1


@pytest.mark.parametrize(
    ("name", "piece"),
    [("a", EMPTY_PIECE), ("stranger", MARK + b"\0more")],
    ids=["empty pieces of a child", "pieces of a stranger"],
)
@pytest.mark.medium
def test_pieces_that_bring_no_child_do_not_keep_a_call_open(name: str, piece: bytes) -> None:
    bundle = pb.Bundle(parts=[pb.Part(streams=[1], message=hello(name))]).SerializeToString()
    listener = ParentListener("127.0.0.1:0", ["a"], heartbeat=1.0)
    stop = Event()

    def keep_sending(child: RawChild) -> None:
        while not stop.wait(0.05):
            child.send(piece)

    with closing(listener), ThreadPoolExecutor(1) as pool:
        address = listener.open({}, lambda child: (pb.Goodbye.DONE, ""))
        with RawChild(address, bundle, method=frames.ATTACH_ALL_METHOD) as child:
            pool.submit(keep_sending, child)
            try:
                child.read_until_end()
            finally:
                stop.set()


@pytest.mark.medium
@pytest.mark.parametrize("names", [["a"], ["a", "b"]], ids=["own call", "shared call"])
def test_children_try_again_after_a_slow_hello(
    names: list[str], channels: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def hold_back_once(stream: PacedStream, message: bytes) -> None:
        monkeypatch.setattr(PacedStream, "write_whole", write_whole)
        await asyncio.Event().wait()

    write_whole = PacedStream.write_whole
    monkeypatch.setattr(PacedStream, "write_whole", hold_back_once)
    options = {"connect": ConnectionPool(shared=len(names) > 1), "patience": LIMIT_S}
    with ThreadPoolExecutor(1) as pool:
        with LinkGrid("127.0.0.1:0", names, heartbeat=1.0) as grid:
            address = grid.open()
            clients = [LinkClient(address, name, echo_app(name), **options) for name in names]
            done = pool.submit(lambda: [*serve_clients(clients)])
            assert not grid.wait_for_children(LIMIT_S)
        done.result(LIMIT_S)
    assert len(channels) > 1


def test_certificates_count_towards_the_size_of_a_bundle() -> None:
    sent: list[bytes] = []

    async def write(data: bytes) -> None:
        sent.append(data)

    writer = FrameWriter(10_000)
    for stream in range(100):
        writer.put(stream, b"hello", proof=(bytes(500), bytes(70)))
    writer.close()
    asyncio.run(writer.run(write))
    assert sum(len(parse_bundle(data)) for data in sent) == 100
    assert max(map(len, sent)) <= 10_000


def test_equal_messages_of_several_streams_are_sent_once() -> None:
    payload = [bytes(range(256)) * (CHUNK_BYTES // 128)]  # two chunks
    sent: list[bytes] = []

    async def write(data: bytes) -> None:
        sent.append(data)

    async def send() -> None:
        writer = FrameWriter(CHUNK_BYTES)
        for stream in (1, 2, 3):
            writer.put(stream, b"request")
            writer.put(stream, WireFrame(b"head %d" % stream, payload))
            writer.put(stream, b"goodbye")
            writer.put(stream, None)
        writer.close()
        await writer.run(write)

    asyncio.run(send())
    parts = [part for data in sent for part in pb.Bundle.FromString(data).parts]
    for stream in (1, 2, 3):
        got = [part.message for part in parts if stream in part.streams and not part.end]
        assert got == [b"request", b"head %d" % stream, *[payload[0][:CHUNK_BYTES]] * 2, b"goodbye"]
    assert sum(len(part.message) for part in parts) < len(payload[0]) + 100
    assert parts[-1].end


def test_bytes_that_are_no_bundle_are_refused() -> None:
    with pytest.raises(LinkError, match="3 bytes that are not a bundle"):
        parse_bundle(b"\xff\xff\xff")
