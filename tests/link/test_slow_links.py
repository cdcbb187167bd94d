"""A transfer may take many heartbeats, and a peer that vanishes during one is still noticed."""

from __future__ import annotations

import json
import os
from collections import deque
from types import SimpleNamespace

import grpc
import pytest
from flwr.app import ConfigRecord, Message, RecordDict
from flwr.clientapp import ClientApp

from hierfl.errors import LinkError
from hierfl.flower.link.voting_client import LinkClient
from hierfl.link import pieces
from hierfl.link.connector import ParentConnector
from hierfl.link.enrolment import EnrolmentServer
from hierfl.link.enrolment_client import EnrolmentClient
from hierfl.link.link_grid import LinkGrid
from hierfl.link.listener import ParentListener
from hierfl.link.paced_calls import call_paced
from hierfl.link.pause import PauseServer, download_model_parts
from hierfl.link.pieces import MARK, RECEIPT, MessagePacer
from tests.link.raw import Wire
from tests.link.trees import LIMIT_S, Leaf, until_missing

HEARTBEAT_S = 1.0
BYTES_PER_S = 100_000
PAYLOAD = os.urandom(3 * BYTES_PER_S)


@pytest.fixture
def short_delays(monkeypatch):
    """Scale the pacer's times like the heartbeat."""
    monkeypatch.setattr(pieces, "GROWTH_DELAY_S", 0.1)
    monkeypatch.setattr(pieces, "SHRINK_DELAY_S", 0.25)


def test_messages_of_any_content_and_size_arrive_whole_and_in_order():
    messages = [b"a", b"", MARK, MARK + b"\3x", PAYLOAD, PAYLOAD[:4096], PAYLOAD[:4095], b"z"]
    sender = MessagePacer(0)
    receiver = MessagePacer(len(PAYLOAD))
    received = []
    for message in messages:
        for data in sender.split(message):
            received.append(receiver.feed(data))
            while sender.must_wait:
                assert receiver.owed_receipts
                receiver.owed_receipts -= 1
                sender.feed(RECEIPT)
    assert [message for message in received if message is not None] == messages


@pytest.mark.parametrize("data", [RECEIPT, MARK, MARK + b"\0" + bytes(11)])
def test_a_violation_of_the_protocol_is_an_error(data):
    with pytest.raises(LinkError):
        MessagePacer(10).feed(data)


@pytest.mark.parametrize("round_trip_s", [0.001, 0.6, 2.0])
@pytest.mark.parametrize("bits_per_s", [20e3, 50e3, 1e6, 20e6])
def test_a_link_is_kept_busy_with_a_short_queue(monkeypatch, bits_per_s, round_trip_s):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(pieces, "time", SimpleNamespace(monotonic=lambda: clock.now))
    sender = MessagePacer(0)
    receipts = deque()
    chunk = PAYLOAD[: 1 << 16]
    free_at = busy_s = longest_queue_s = 0.0
    while clock.now < 200:
        for data in sender.split(chunk):
            busy_s += 8 * len(data) / bits_per_s
            free_at = max(free_at, clock.now) + 8 * len(data) / bits_per_s
            longest_queue_s = max(longest_queue_s, free_at - clock.now)
            if data.startswith(MARK) and data[len(MARK)] & pieces.WANTS_RECEIPT:
                receipts.append(free_at + round_trip_s)
            if sender.must_wait:
                clock.now = max(clock.now, receipts.popleft())
                sender.feed(RECEIPT)
    assert busy_s / free_at > (0.9 if round_trip_s < 1 else 0.6)
    assert longest_queue_s < 7  # a ping is sent after 5 s without a receipt, and has 5 s more


def make_message(node_id):
    return Message(RecordDict({"x": ConfigRecord({"data": PAYLOAD})}), node_id, "query")


def start_mirror(address):
    app = ClientApp()
    app.query()(lambda message, _: Message(message.content, reply_to=message))
    return Leaf(LinkClient(address, "a", app, heartbeat=HEARTBEAT_S, patience=LIMIT_S), "a")


@pytest.mark.medium
def test_a_message_and_its_reply_each_take_three_heartbeats(short_delays):
    with (
        LinkGrid("127.0.0.1:0", ["a"], heartbeat=HEARTBEAT_S) as grid,
        Wire(grid.open(), BYTES_PER_S) as wire,
    ):
        leaf = start_mirror(wire.address)
        until_missing(grid)
        (reply,) = grid.send_and_receive([make_message(1)], timeout=LIMIT_S)
        assert reply.content["x"]["data"] == PAYLOAD
        assert grid.faults().reconnects == 0
        grid.close()
        assert leaf.join() is None


@pytest.mark.medium
def test_a_child_that_vanishes_during_a_transfer_is_noticed(short_delays):
    with (
        LinkGrid("127.0.0.1:0", ["a"], heartbeat=HEARTBEAT_S) as grid,
        Wire(grid.open(), BYTES_PER_S) as wire,
    ):
        leaf = start_mirror(wire.address)
        until_missing(grid)
        grid.push_messages([make_message(1)])
        wire.target, address = "127.0.0.1:1", wire.target
        wire.vanish()
        until_missing(grid, "a")
        wire.target = address
        wire.bytes_per_s = None
        (reply,) = grid.send_and_receive([make_message(1)], timeout=LIMIT_S)
        assert reply.content["x"]["data"] == PAYLOAD
        grid.close()
        assert leaf.join() is None


@pytest.mark.medium
def test_a_summary_and_a_model_each_take_three_heartbeats(short_delays, tmp_path):
    model = tmp_path / "model.safetensors"
    model.write_bytes(PAYLOAD)
    model.with_suffix(".json").write_text(json.dumps({"model_sha256": "ab"}))
    listener = ParentListener("127.0.0.1:0", ["a"], heartbeat=HEARTBEAT_S)
    with (
        EnrolmentServer(listener, extra_methods=PauseServer(listener, model).methods) as server,
        Wire(listener.address, BYTES_PER_S) as wire,
    ):
        server.publish_summary(PAYLOAD, lambda child, facts: "" if facts == PAYLOAD else "wrong")
        child = EnrolmentClient(wire.address, "a", heartbeat=HEARTBEAT_S, patience=0)
        assert child.enrol(PAYLOAD) == PAYLOAD
        with child.create_channel() as channel:
            assert next(download_model_parts(child, channel, "")).data == PAYLOAD
        assert wire.heard.count(b"PRI * HTTP/2.0") == 2


def test_a_request_beyond_the_limit_is_refused_although_its_pieces_are_short():
    listener = ParentListener("127.0.0.1:0", ["a"])
    with EnrolmentServer(listener) as server:
        (method,) = server.methods
        connector = ParentConnector(listener.address, "a")
        with connector.create_channel() as channel, pytest.raises(grpc.RpcError) as caught:
            next(call_paced(channel, method, bytes(5 << 20)))
        assert caught.value.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
