"""What holds on every transport alike: one contract for MemoryGrid, LinkGrid and polling."""

from __future__ import annotations

import io
import logging
from collections.abc import Sequence
from inspect import isfunction, signature
from unittest.mock import Mock

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.common.constant import ErrorCode
from flwr.proto.node_pb2 import NodeInfo
from flwr.serverapp import Grid

from hierfl.flower.compression.flat.compressor import ModelCompressor
from hierfl.flower.compression.grid import CompressedGrid
from hierfl.flower.edges.relay_grid import RelayGrid
from hierfl.flower.grid_wrapper import GridWrapper
from hierfl.flower.scripts.open_grid import OpenGrid
from hierfl.link import flower_compat, frames
from hierfl.link.exchange import is_missing_reply
from hierfl.link.flower_compat import count_payload_bytes, frame_to_message
from hierfl.link.frames import WireFrame
from hierfl.link.link_grid import LinkGrid
from hierfl.link.memory_grid import MemoryGrid
from hierfl.link.responder import parse_request
from hierfl.link.roster import MAX_MISSED
from tests.link.conftest import Grow
from tests.link.logs import On
from tests.link.trees import Tree, heard, say, text
from tests.support.flower.polling_loop import push_and_poll

LOG = logging.getLogger("hierfl.link")

SHORT_S = 0.25
"""A timeout that is meant to pass."""


@pytest.fixture(params=["send_and_receive", "push_and_poll"])
def exchange(request: pytest.FixtureRequest):
    """Return a function that exchanges messages over a grid, in either of Flower's two ways."""

    def poll(grid, messages):
        replies = push_and_poll(grid, messages)
        return sorted(replies, key=lambda reply: reply.metadata.src_node_id)

    if request.param == "push_and_poll":
        return poll
    return lambda grid, messages: grid.send_and_receive(messages)


# -- identifiers ---------------------------------------------------------------------------------


def test_children_are_numbered_in_the_order_of_their_names(grow: Grow) -> None:
    tree = grow(("zoe", "adam", "mary"))
    assert tree.grid.names == {1: "zoe", 2: "adam", 3: "mary"}
    assert sorted(tree.grid.get_node_ids()) == [1, 2, 3]
    replies = tree.grid.send_and_receive([say("", n, "query.node") for n in (1, 2, 3)])
    assert [text(r) for r in replies] == ["1", "2", "3"]


@pytest.mark.some(4)
def test_each_child_hears_what_is_meant_for_it(tree: Tree, exchange) -> None:
    replies = exchange(tree.grid, [say(f"to {n}", n) for n in (3, 1, 2)])
    assert [r.metadata.src_node_id for r in replies] == [1, 2, 3]
    assert [*map(text, replies)] == ["a heard to 1", "b heard to 2", "c heard to 3"]


class Relay(RelayGrid):
    """Has other nodes than its link: the device behind child n has the id n + 10."""

    def find_routes(self) -> dict[int, int]:
        return {child + 10: child for child in self.wrapped_grid.get_node_ids()}

    def get_device_id(self, child: int) -> int:
        return child + 10


def compress(grid: Grid) -> Grid:
    return CompressedGrid(grid, ModelCompressor("sign", "sign"))


each_wrapper = pytest.mark.parametrize(
    ("wrap", "node_ids"),
    [
        pytest.param(lambda grid: grid, [1, 2, 3], id="plain"),
        pytest.param(compress, [1, 2, 3], id="compressed"),
        pytest.param(Relay, [11, 12, 13], id="relayed"),
        pytest.param(lambda grid: compress(GridWrapper(Relay(grid))), [11, 12, 13], id="nested"),
    ],
)


@each_wrapper
def test_get_nodes_names_the_nodes_that_can_be_asked(tree: Tree, wrap, node_ids) -> None:
    grid = wrap(tree.grid)
    nodes = grid.get_nodes()
    assert len(nodes) == 3 and {node.status for node in nodes} == {"online"}
    assert [node.node_id for node in nodes] == grid.get_node_ids() == node_ids
    replies = grid.send_and_receive([say("x", node.node_id) for node in nodes])
    assert [*map(text, replies)] == ["a heard x", "b heard x", "c heard x"]


def test_compression_keeps_what_flower_knows_of_its_nodes() -> None:
    nodes = [NodeInfo(node_id=7, name="pump", location="cellar")]
    assert compress(Mock(Grid, get_nodes=lambda: nodes)).get_nodes() == nodes


@pytest.mark.parametrize(
    "grid_class", [MemoryGrid, LinkGrid, GridWrapper, CompressedGrid, RelayGrid, OpenGrid]
)
def test_a_grid_takes_the_arguments_of_each_method_of_flowers(grid_class: type[Grid]) -> None:
    methods = {name: method for name, method in vars(Grid).items() if isfunction(method)}
    assert methods.keys() == {
        *("set_run", "create_message", "get_node_ids", "get_nodes"),
        *("push_messages", "pull_messages", "send_and_receive"),
    }, "Flower's Grid has changed: see what each grid and wrapper must do"
    for name, method in methods.items():
        signature(getattr(grid_class, name)).bind(**dict.fromkeys(signature(method).parameters))


@each_wrapper
def test_replies_are_pulled_by_either_name_of_the_ids_or_all(tree: Tree, wrap, node_ids) -> None:
    grid = wrap(tree.grid)
    ids = grid.push_messages([say("", node) for node in node_ids])
    assert grid.pull_messages([]) == []
    got: list[Message] = []
    for given in ({"message_ids": ids[:1]}, {"reply_to_message_ids": ids[1:2]}, {}):
        while not (found := grid.pull_messages(**given)):
            pass
        got += found
    assert [reply.metadata.reply_to_message_id for reply in got] == ids
    with pytest.raises(TypeError, match="not both"):
        grid.pull_messages(ids, message_ids=ids)


def test_a_reply_bears_its_request_s_metadata(tree: Tree, exchange) -> None:
    request = tree.grid.create_message(say("x", 2).content, "query.echo", 2, "4.7")
    (reply,) = exchange(tree.grid, [request])
    assert reply.metadata.reply_to_message_id == request.metadata.message_id != ""
    assert (reply.metadata.src_node_id, reply.metadata.dst_node_id) == (2, 0)
    assert (reply.metadata.group_id, reply.metadata.message_type) == ("4.7", "query.echo")


def test_no_two_messages_have_the_same_identifier(tree: Tree) -> None:
    ids = [*tree.grid.push_messages([say("x", n) for n in (1, 1, 2)]), *tree.grid.push_messages([])]
    ids += tree.grid.push_messages([say("x", 1)])
    assert len(set(ids)) == len(ids) == 4


@pytest.mark.some(4)
@pytest.mark.parametrize("node_id", [0, 4, -1])
def test_an_unknown_node_is_an_error_and_nothing_is_sent(tree: Tree, node_id: int) -> None:
    with pytest.raises(ValueError, match=str(node_id)):
        tree.grid.push_messages([say("x", 1), say("x", node_id)])
    assert heard(tree.grid, "y") == ["a heard y"]
    assert tree.ran["a"] == ["query.echo"]
    assert tree.grid.ledger.total("down").frames == 1


# -- push and pull -------------------------------------------------------------------------------


def test_pull_does_not_wait(tree: Tree) -> None:
    tree.hold("b")
    ids = tree.grid.push_messages([say("x", 2)])
    assert tree.grid.pull_messages(ids) == []
    tree.release("b")
    assert pull_all(tree, ids) == ["b heard x"]


def test_pull_hands_each_reply_out_once_and_keeps_the_others(tree: Tree) -> None:
    ids = tree.grid.push_messages([say(str(n), n) for n in (1, 2, 3)])
    assert pull_all(tree, ids[2:]) == ["c heard 3"]
    assert tree.grid.pull_messages(ids[2:]) == []
    assert sorted(pull_all(tree, ids[:2])) == ["a heard 1", "b heard 2"]


def test_a_pushed_request_waits_beside_a_stream(tree: Tree) -> None:
    ids = tree.grid.push_messages([say("pushed", 1)])
    assert [text(r) for r in tree.grid.send_and_receive([say("sent", 1)])] == ["a heard sent"]
    assert pull_all(tree, ids) == ["a heard pushed"]


@pytest.mark.parametrize(("error", "state"), [(KeyboardInterrupt, ""), (TimeoutError, "late")])
def test_a_child_is_not_late_because_its_parent_is_stopped(
    tree: Tree, error: type[BaseException], state: str
) -> None:
    tree.hold("b")
    with pytest.raises(error), tree.grid.stream([say("x", 2)]):
        raise error
    assert tree.grid.roster.status("b")[0] == state
    tree.release("b")


def test_a_quorum_ends_a_polled_exchange_without_a_child_that_keeps_missing(grow: Grow) -> None:
    tree = grow(quorum=0.6)
    for _ in range(MAX_MISSED):
        tree.grid.roster.missed("b")
    tree.hold("b")
    messages = [say("x", n) for n in (1, 2, 3)]
    replies = push_and_poll(tree.grid, messages)
    tree.release("b")
    assert {reply.metadata.src_node_id: is_missing_reply(reply) for reply in replies} == {
        1: False,
        2: True,
        3: False,
    }


@pytest.mark.some(2)
def test_an_own_loop_gets_replies_as_they_arrive_and_can_time_out(grow: Grow) -> None:
    tree = grow(quorum=1.0)
    tree.hold("b")
    messages = [say("x", n) for n in (1, 2, 3)]
    ids = tree.grid.push_messages(messages)
    replies = []
    while len(replies) < 2:
        replies += tree.grid.pull_messages(ids)
    assert sorted(map(text, replies)) == ["a heard x", "c heard x"]
    assert push_and_poll(tree.grid, [say("y", 2)], 0.01) == []
    tree.release("b")
    assert pull_all(tree, ids[1:2]) == ["b heard x"]


def pull_all(tree: Tree, ids: Sequence[str]) -> list[str]:
    """Pull until all replies are there; replies to other requests are waited for in between."""
    got: list[Message] = []
    while len(got) < len(ids):
        got += tree.grid.pull_messages(iter(ids))
        tree.grid.send_and_receive([say("next", n) for n in tree.grid.names])
    return [text(reply) for reply in got]


# -- waiting -------------------------------------------------------------------------------------


@pytest.mark.some(1)
def test_many_requests_to_one_child_are_answered_in_their_order(tree: Tree) -> None:
    replies = tree.grid.stream([say(str(i), 1) for i in range(20)])
    assert [text(r) for r in replies] == [f"a heard {i}" for i in range(20)]


def test_replies_are_yielded_as_they_arrive(tree: Tree) -> None:
    tree.hold("a")
    replies = tree.grid.stream([say("x", n) for n in (1, 2, 3)])
    first = {text(next(replies)), text(next(replies))}
    assert first == {"b heard x", "c heard x"}
    tree.release("a")
    assert [text(r) for r in replies] == ["a heard x"]


def test_nothing_sent_is_nothing_received(tree: Tree) -> None:
    assert tree.grid.send_and_receive([]) == []
    assert tree.grid.send_and_receive([], timeout=0.0) == []


@pytest.mark.some(2)
def test_a_timeout_is_a_timeout_without_a_quorum(tree: Tree) -> None:
    tree.hold("b")
    replies = tree.grid.send_and_receive([say("x", n) for n in (1, 2, 3)], timeout=SHORT_S)
    tree.release("b")
    assert {text(r) for r in replies} <= {"a heard x", "c heard x"}


@pytest.mark.some(2)
def test_beyond_the_timeout_the_quorum_is_waited_for(grow: Grow) -> None:
    tree = grow(quorum=1.0)
    tree.hold("b")
    with On(LOG, "still waiting for", lambda: tree.release("b")) as log:
        replies = tree.grid.send_and_receive([say("x", n) for n in (2, 1, 3)], timeout=SHORT_S)
    assert [*map(text, replies)] == ["a heard x", "b heard x", "c heard x"]
    assert log.seen[-1] == "still waiting for b"
    assert tree.grid.faults().late == 0


@pytest.mark.some(2)
@pytest.mark.parametrize("timeout", [0.0, 1e-9])
def test_a_timeout_of_nothing_still_ends(grow: Grow, timeout: float) -> None:
    tree = grow(quorum=1.0)
    replies = tree.grid.send_and_receive([say("x", n) for n in (1, 2, 3)], timeout=timeout)
    assert len(replies) == 3


@pytest.mark.some(1)
def test_a_reply_that_is_there_counts_even_if_the_timeout_has_passed(tree: Tree) -> None:
    tree.hold("b")
    replies = tree.grid.stream([say("x", n) for n in (1, 2)], timeout=SHORT_S)
    assert text(next(replies)) == "a heard x"
    tree.release("b")
    (other,) = tree.grid.send_and_receive([say("y", 2)])  # b's answer to x came before this
    assert text(other) == "b heard y"
    assert [text(r) for r in replies] == ["b heard x"]
    assert tree.grid.faults().late == 0


@pytest.mark.some(2)
def test_beyond_the_timeout_the_quorum_is_enough_and_a_late_reply_is_dropped(grow: Grow) -> None:
    tree = grow(quorum=0.6)
    tree.hold("b")
    replies = tree.grid.send_and_receive([say("x", n) for n in (1, 2, 3)], timeout=SHORT_S)
    assert [text(r) for r in replies] == ["a heard x", "c heard x"]
    assert tree.grid.faults().late == 0
    tree.release("b")
    assert heard(tree.grid, "y", 1, 2, 3) == ["a heard y", "b heard y", "c heard y"]
    assert tree.grid.faults().late == 1
    assert tree.ran["b"] == ["query.echo"] * 2
    assert_counts_agree(tree)


def test_a_stream_that_is_left_early_makes_the_rest_late(tree: Tree) -> None:
    tree.hold("b")
    replies = tree.grid.stream([say("x", n) for n in (1, 2)])
    assert text(next(replies)) == "a heard x"
    replies.close()
    tree.release("b")
    assert [text(r) for r in tree.grid.send_and_receive([say("y", 2)])] == ["b heard y"]
    assert tree.grid.faults().late == 1


# -- apps that fail ------------------------------------------------------------------------------


@pytest.mark.some(16)
@pytest.mark.parametrize(
    ("kind", "reason"),
    [
        ("query.fail", "RuntimeError: boom"),
        ("query.unknown", "ValueError"),
        ("query.nothing", "NoneType"),
        ("query.stranger", "not a reply to its request"),
        ("query.unspeakable", "Error"),
        ("query.surrogate", "OSError: no file"),
        ("query.exit", "SystemExit: 0"),
    ],
)
def test_an_app_that_fails_is_an_error_reply(tree: Tree, exchange, kind: str, reason: str) -> None:
    failed, fine = exchange(tree.grid, [say("boom", 1, kind), say("x", 2)])
    assert failed.has_error() and not failed.has_content()
    assert failed.error.code == ErrorCode.CLIENT_APP_RAISED_EXCEPTION
    assert reason in str(failed.error.reason)
    assert failed.metadata.src_node_id == 1
    assert text(fine) == "b heard x"
    assert [text(r) for r in exchange(tree.grid, [say("y", 1)])] == ["a heard y"]
    assert tree.grid.faults().rejected == 0
    assert_counts_agree(tree)


@pytest.mark.some(2)
def test_messages_to_an_excluded_child_get_error_replies(tree: Tree) -> None:
    tree.hold("b")
    replies = tree.grid.stream([say("x", n) for n in (1, 2, 3)])
    assert {text(next(replies)), text(next(replies))} == {"a heard x", "c heard x"}
    for times in (1, 2, 3):
        tree.grid.roster.readmit("b")
        assert tree.grid.suspend(2, "it told lies") == (times == 3)
    (error,) = replies
    assert error.metadata.src_node_id == 2
    assert "b was excluded from the run: it told lies" in str(error.error.reason)
    assert (tree.grid.faults().rejected, tree.grid.faults().late) == (3, 0)
    tree.leaves_for_good("b")


# -- repetition ----------------------------------------------------------------------------------


def test_a_repeated_request_is_answered_from_memory(tree: Tree) -> None:
    tree.grid.send_and_receive([say("x", 1)])
    child, (request,) = tree.children["a"], tree.heard["a"]
    frame = WireFrame(frames.encode_message(request))
    once, twice = (child.answer_message(parse_request(frame)) for _ in range(2))
    assert once == twice
    assert text(frame_to_message(once)) == "a heard x"
    assert tree.ran["a"] == ["query.echo"]
    assert (tree.sent["a"].frames, tree.sent["a"].messages) == (1, len(once))


# -- bytes ---------------------------------------------------------------------------------------


@pytest.mark.some(2)
def test_long_messages_arrive_whole(grow: Grow, exchange) -> None:
    def long_app(name: str) -> ClientApp:
        app = ClientApp()

        @app.train()
        def train(message: Message, context: Context) -> Message:
            return Message(message.content, reply_to=message)

        return app

    tree = grow(("a", "b"), long_app)
    draw = np.random.default_rng(7)
    bits = {size: draw.bytes(size) for size in (0, 1, 65_535, 65_536, 65_537, 1_000_000)}
    content = RecordDict(
        {
            "one": ConfigRecord({"whole": bits[1_000_000], "none": b"", "text": "x"}),
            "two": ConfigRecord({"parts": [*bits.values()], "n": [1, 2]}),
            "arrays": ArrayRecord([draw.random(50_000), np.zeros(0)]),
            "metrics": MetricRecord({"loss": 0.5}),
        }
    )
    replies = exchange(tree.grid, [Message(content, n, "train") for n in (1, 2)])
    assert [reply.content == content for reply in replies] == [True, True]
    down, up = (tree.grid.ledger.total(way) for way in ("down", "up"))
    assert down.payload == up.payload == 2 * count_payload_bytes(content)
    assert down.payload < down.messages < down.payload + 2_000
    assert up == tree.sent["a"] + tree.sent["b"]


@pytest.mark.some(4)
def test_a_shared_content_is_serialized_once(
    tree: Tree, exchange, monkeypatch: pytest.MonkeyPatch
) -> None:
    serialized, original = [], flower_compat.content_to_bytes

    def spy(content: RecordDict) -> bytes:
        serialized.append(content)
        return original(content)

    monkeypatch.setattr(flower_compat, "content_to_bytes", spy)
    shared, other = say("all", 1).content, say("one", 1).content
    messages = [Message(shared, n, "query.echo") for n in (1, 2, 3)]
    replies = exchange(tree.grid, [*messages, Message(other, 1, "query.echo")])
    assert [*map(text, replies)] == ["a heard all", "a heard one", "b heard all", "c heard all"]
    asked = [content for content in serialized if content is shared or content is other]
    assert len(asked) == 2
    assert asked[0] is shared


@pytest.mark.some(2)
def test_a_content_that_changed_is_serialized_again(tree: Tree, exchange) -> None:
    content = say("first", 1).content
    exchange(tree.grid, [Message(content, 1, "query.echo")])
    content["say"] = ConfigRecord({"text": "second"})
    (reply,) = exchange(tree.grid, [Message(content, 1, "query.echo")])
    assert text(reply) == "a heard second"


def bulk_app(name: str) -> ClientApp:
    """Return an app whose replies carry payload in every form, some of it its name's."""
    app = ClientApp()

    @app.train()
    def train(message: Message, context: Context) -> Message:
        config = ConfigRecord({"one": name.encode() * 10, "many": [b"ab", b"", b"cde"], "x": 1.5})
        arrays = ArrayRecord([np.arange(7.0), np.zeros((2, 3), np.float32)])
        return Message(RecordDict({"c": config, "a": arrays}), reply_to=message)

    return app


def npy(array: np.ndarray) -> int:
    file = io.BytesIO()
    np.save(file, array)
    return len(file.getvalue())


@pytest.mark.some(2)
def test_payload_is_bytes_values_and_arrays(grow: Grow, exchange) -> None:
    tree = grow(("east", "w"), bulk_app)
    content = RecordDict(
        {
            "one": ConfigRecord({"bits": b"12345", "text": "not payload", "n": [1, 2, 3]}),
            "two": ConfigRecord({"list": [b"xyz", b"12"], "none": b"", "texts": ["a"]}),
            "arrays": ArrayRecord([np.ones((5, 2))]),
        }
    )
    exchange(tree.grid, [Message(content, n, "train") for n in (1, 2)])
    down = 5 + 5 + npy(np.ones((5, 2)))
    up = 5 + npy(np.arange(7.0)) + npy(np.zeros((2, 3), np.float32))
    counts = tree.grid.ledger.counts
    assert [counts[name]["down"].payload for name in ("east", "w")] == [down, down]
    assert [counts[name]["up"].payload for name in ("east", "w")] == [up + 40, up + 10]
    assert_counts_agree(tree)


def assert_counts_agree(tree: Tree) -> None:
    """Compare the parent's ledger with each child's own count and with what it heard."""
    for name, counts in tree.grid.ledger.counts.items():
        down = [frame_length(len(data)) for data in tree.heard[name]]
        assert (counts["down"].frames, counts["down"].messages) == (len(down), sum(down))
        assert counts["up"] == tree.sent[name]


def frame_length(data: int) -> int:
    """The length of a frame with a message of so many bytes: a key, a varint and the message."""
    return 1 + max(1, -(-data.bit_length() // 7)) + data
