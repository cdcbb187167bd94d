"""A LinkGrid's life: opening, waiting for its children, closing; nothing is left behind."""

from __future__ import annotations

import logging
import socket
import threading

import numpy as np
import pytest
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from grpc._cython.cygrpc import ExecuteBatchError

from hierfl.errors import LinkError, RunFailed
from hierfl.flower.link.voting_client import LinkClient
from hierfl.link.link_grid import LinkGrid
from hierfl.link.stream_server import StreamServer
from tests.link.raw import RawChild, hello
from tests.link.trees import (
    LIMIT_S,
    Leaf,
    LinkTree,
    echo_app,
    echoing,
    family,
    heard,
    say,
)


def test_an_address_in_use() -> None:
    first = LinkGrid("127.0.0.1:0", ["a"])
    with LinkGrid(address := first.open(), ["a"]) as second, family(first, address, "a"):
        with pytest.raises(LinkError, match=f"cannot listen at {address}") as caught:
            second.open()
        assert caught.value.hint is not None and caught.value.exit_code == 1
        assert not second.is_open and heard(first, "x") == ["a heard x"]


@pytest.mark.parametrize("address", ["nowhere.invalid:0", "192.0.2.1:0"])
def test_an_address_that_is_not_this_machine_s(address: str) -> None:
    with LinkGrid(address, ["a"]) as grid, pytest.raises(LinkError, match="cannot listen"):
        grid.open()


def test_an_address_that_another_program_uses_can_be_tried_again() -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        grid = LinkGrid(f"127.0.0.1:{other.getsockname()[1]}", ["a"])
        with pytest.raises(LinkError, match="cannot listen"):
            grid.open()
    with grid:
        grid.open()
        assert grid.is_open


def test_the_kernel_chooses_a_port() -> None:
    with LinkGrid("127.0.0.1:0", ["a"]) as first, LinkGrid("localhost:0", ["a"]) as second:
        ports = set()
        for grid, host in ((first, "127.0.0.1"), (second, "localhost")):
            name, _, port = grid.open().rpartition(":")
            assert name == host
            ports.add(int(port))
    assert len(ports) == 2 and min(ports) > 0


def test_an_error_sends_the_children_that_the_run_has_failed() -> None:
    with pytest.raises(ZeroDivisionError), LinkGrid("127.0.0.1:0", ["a"]) as grid:  # noqa: PT012
        leaf = echoing(grid.open())
        assert not grid.wait_for_children(LIMIT_S)
        raise ZeroDivisionError("by nought")
    outcome = leaf.join()
    assert isinstance(outcome, RunFailed)
    assert "by nought" in str(outcome)


def test_a_child_that_is_busy_when_the_run_ends_leaves_when_it_is_done() -> None:
    tree = LinkTree(["a", "b"], echo_app, 0.0)
    tree.hold("b")
    assert len(tree.grid.send_and_receive([say("x", n) for n in (1, 2)], timeout=0.25)) == 1
    tree.grid.close()
    assert tree.leaves["a"].join() is None
    tree.release("b")
    assert tree.leaves["b"].join() is None
    assert tree.ran["b"] == ["query.echo"]


def test_a_child_that_leaves_while_the_last_word_is_sent_is_no_fault(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Of itself gRPC would report an error with a traceback."""

    serve = StreamServer.serve

    async def gone(streams: StreamServer) -> None:
        await serve(streams)
        raise ExecuteBatchError("the last word")  # in the task where gRPC raises it

    monkeypatch.setattr(StreamServer, "serve", gone)
    grid = LinkGrid("127.0.0.1:0", ["a"])
    with grid, RawChild(grid.open(), hello("a")) as child:
        child.welcomed()
        grid.close()
    assert not [record for record in caplog.records if record.exc_info]
    log = logging.getLogger("grpc._cython.cygrpc")
    assert log.filter(log.makeRecord(log.name, logging.ERROR, "", 0, "a fault", (), None))


@pytest.mark.medium
def test_a_peer_that_has_not_said_hello_does_not_hold_up_the_end() -> None:
    with LinkGrid("127.0.0.1:0", ["a"]) as grid:
        address = grid.open()
        silent = RawChild(address)
        with RawChild(address, hello("a")) as child:
            child.welcomed()
    silent.close()
    assert not [thread for thread in threading.enumerate() if thread.name == "link"]


def test_a_grid_can_be_opened_again() -> None:
    grid = LinkGrid("127.0.0.1:0", ["a"])
    for run in ("first", "second", "third"):
        grid.close()  # before it was ever open, or a second time
        with grid, RawChild(grid.open(run=run), hello("a")) as child:
            assert child.welcomed().run == run
    assert grid.missing() == ["a"] and not grid.is_open


@pytest.mark.slow
def test_a_message_may_have_more_than_a_gibibyte() -> None:
    app = ClientApp()

    @app.train()
    def train(message: Message, context: Context) -> Message:
        (values,) = message.content["model"].to_numpy_ndarrays()  # type: ignore[union-attr]
        return Message(RecordDict({"seen": MetricRecord({"n": len(values)})}), reply_to=message)

    values = np.zeros((1 << 30) + 1, np.int8)
    with LinkGrid("127.0.0.1:0", ["a"]) as grid:
        leaf = Leaf(LinkClient(grid.open(), "a", app), "a")
        assert not grid.wait_for_children(LIMIT_S)
        content = RecordDict({"model": ArrayRecord([values])})
        (reply,) = grid.send_and_receive([Message(content, 1, "train")])
        assert not reply.has_error() and reply.content["seen"]["n"] == len(values)
        grid.close()
        assert leaf.join() is None
