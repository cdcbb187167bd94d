"""A request and its reply each cross the wide link once: neither needs the other direction."""

import pytest
from flwr import common as fl
from flwr.app import RecordDict
from flwr.compat.server.grpc_bidi.grpc_bridge import GrpcBridgeClosed

from hierfl.flower.classic import session_relay
from tests.link.counting_wire import CountingWire
from tests.support.waiting.events import wait_until
from tests.unit.flower.classic.edge_tree import FIT, LIMIT_S, RESULT, Tree


@pytest.fixture
def tree():
    with Tree(make_wire=CountingWire) as tree:
        yield tree
        tree.wire.open()


def test_requests_go_down_and_replies_go_up_while_the_other_way_is_closed(tree):
    clients = [tree.join() for _ in range(3)]
    clients[0].exchange()
    tree.wire.is_open["up"].clear()
    futures = [client.ask()[0] for client in clients]
    tree.wire.is_open["down"].clear()
    tree.wire.is_open["up"].set()
    for client, future in zip(clients, futures, strict=True):
        client.answer()
        assert future.result(LIMIT_S) == RESULT


@pytest.mark.medium
def test_a_new_stream_loses_no_reply_and_repeats_no_instruction(tree, monkeypatch):
    clients = [tree.join() for _ in range(3)]
    clients[0].exchange()
    # The new stream replaces the old one at once; the top's thread must not look in between.
    routes = tree.top.find_connected_devices()
    monkeypatch.setattr(tree.top, "find_connected_devices", lambda: routes)
    monkeypatch.setattr(tree.top, "_give_up_child", lambda name: None)
    tree.wire.is_open["up"].clear()
    futures = [client.ask()[0] for client in clients]
    for client in clients:
        client.answer()
    wait_until(lambda: not tree.site.dispatcher.is_busy)
    tree.wire.cut_near_end()
    tree.wire.open()
    assert [future.result(LIMIT_S) for future in futures] == [RESULT] * 3
    following = fl.FitIns(FIT.parameters, {"round": 2})
    assert [client.exchange(following)[0] for client in clients] == [following] * 3


@pytest.mark.medium
def test_a_client_survives_a_reset_of_the_wide_link(tree):
    client = tree.join()
    future, _ = client.ask()
    tree.wire.cut()
    assert isinstance(future.exception(), GrpcBridgeClosed)
    client.answer()
    client.proxy = tree.wait_for_proxy([client.proxy])
    assert client.exchange() == (FIT, RESULT)


@pytest.mark.medium
def test_a_pushed_reply_brings_the_usage_for_nodes_csv(tree):
    tree.top.record_usage(lambda costs: None)
    tree.wire.cut()  # the next welcome asks for the usage
    wait_until(lambda: tree.site.link.roster.usage.is_open)
    client = tree.join()
    future, _ = client.ask()
    ledger = tree.top.link.roster.usage
    wait_until(ledger.take_entries)  # the answer to the bundle
    client.answer()
    future.result(LIMIT_S)
    entries = {entry.name.partition("-")[0]: entry for entry in ledger.take_entries()}
    assert entries["client"].bytes_up > 0
    assert entries["edge"].HasField("usage") and entries["edge"].bytes_up > 0


def test_a_malformed_push_is_one_failure(tree, monkeypatch):
    pack = session_relay.SessionRelay._pack_replies

    def spoil_push(relay, replies):
        # The edge may answer the bundle after the client has its instruction. That has no replies.
        return RecordDict() if replies else pack(relay, replies)

    client = tree.join()
    future, _ = client.ask()
    with monkeypatch.context() as patch:
        patch.setattr(session_relay.SessionRelay, "_pack_replies", spoil_push)
        client.answer()
        assert future.result(LIMIT_S).status.code != fl.Code.OK
    assert client.exchange() == (FIT, RESULT)
