"""A connected child that violates the protocol is disconnected; the others continue.

Twice it may connect again, and gets the same request; the third time it is excluded from the run.
If there is no quorum without it, its parent waits until it is restarted.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import grpc
import pytest
from flwr.app import Message

from hierfl.link import flower_compat, frames
from hierfl.link import link_pb2 as pb
from hierfl.link.link_grid import LinkGrid
from hierfl.process.log_throttle import MAX_LINES_PER_PEER
from tests.link.raw import RawChild, hello
from tests.link.trees import family, heard, say, text
from tests.support.suite.effort import cases
from tests.unit.mutation import Mutator

MAX_FRAME = 50_000


@dataclass
class Cluster:
    """Two honest children, and places for two others.

    Attributes:
        progress: what the honest and the other children have told.
    """

    grid: LinkGrid
    address: str
    progress: list[tuple[str, bytes]]

    def attach(self, name: str = "mallory") -> RawChild:
        """Connect a child that sends given bytes: mallory, with node id 3, or victim, with 4."""
        child = RawChild(self.address, hello(name))
        assert child.welcomed().node_id == {"mallory": 3, "victim": 4}[name]
        return child

    def has_left(self, node_id: int) -> None:
        """Wait until a child has disconnected."""
        while node_id in self.grid.get_node_ids():
            self.go_on()

    def go_on(self) -> None:
        """See that the honest children still answer."""
        assert heard(self.grid, "x", 1, 2) == ["a heard x", "b heard x"]


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    progress: list[tuple[str, bytes]] = []

    def show(name: str, what: bytes) -> None:
        progress.append((name, what))
        if what == b"no JSON":
            raise ValueError("no JSON")

    names = ["a", "b", "mallory", "victim"]
    grid = LinkGrid("127.0.0.1:0", names, on_progress=show)
    with family(grid, address := grid.open(max_frame=MAX_FRAME), "a", "b"):
        yield Cluster(grid, address, progress)


def asked(child: RawChild) -> Message:
    """Return the child's next request."""
    frame = child.read()
    assert frame.WhichOneof("kind") == "message"
    return flower_compat.message_from_bytes(frame.message)


def answer(request: Message, said: str = "x", **forged: Any) -> Message:
    reply = Message(say(said, 1).content, reply_to=request)
    vars(reply.metadata).update(forged)
    return reply


def frame_of(message: Message) -> bytes:
    return frames.encode_message(flower_compat.message_to_bytes(message))


BREACHES = {
    "garbage": (b"\xff" * 20, "20 bytes that are not a frame"),
    "empty": (b"", "a frame of an unknown kind, 0 bytes"),
    "unknown kind": (b"\x7a\x03abc", "a frame of an unknown kind, 5 bytes"),
    "cut": (frames.encode_message(b"x" * 50)[:30], "30 bytes that are not a frame"),
    "hello again": (hello("mallory"), "of the kind hello"),
    "welcome": (
        frames.encode_welcome(run="r", node_id=3, model="", max_frame=1),
        "of the kind welcome",
    ),
    "goodbye": (frames.encode_goodbye(pb.Goodbye.DONE, ""), "of the kind goodbye"),
    "no Flower message": (frames.encode_message(b"\xff\xff"), "not a Flower message"),
    "empty Flower message": (frames.encode_message(b""), "not a Flower message"),
    "a step's request": (
        frames.encode_step_frame(pb.StepRequest(round=1, step=1)),
        "of the kind step_request",
    ),
    "a ballot": (
        frames.encode_step_frame(pb.Ballot(round=1, step=1)),
        "it sent an answer without a request",
    ),
    "out of sync": (frames.encode_step_frame(pb.OutOfSync()), "an answer without a request"),
    "a failure": (frames.encode_step_frame(pb.Failure(reason="x")), "an answer without a request"),
}


@pytest.mark.some(2)
@pytest.mark.parametrize("breach", BREACHES)
def test_a_child_that_violates_the_protocol_is_disconnected(cluster: Cluster, breach: str) -> None:
    data, reason = BREACHES[breach]
    replies = cluster.grid.stream([say("x", n) for n in (1, 2, 3)])
    by_node = {reply.metadata.src_node_id: reply for reply in (next(replies), next(replies))}
    assert [text(by_node[n]) for n in (1, 2)] == ["a heard x", "b heard x"]
    message_ids = set()
    for code in (pb.Goodbye.BREACH, pb.Goodbye.BREACH, pb.Goodbye.REFUSED):
        with cluster.attach() as mallory:
            message_ids.add(asked(mallory).metadata.message_id)
            mallory.send(data)
            if code == pb.Goodbye.REFUSED:
                (error,) = replies
            else:
                while cluster.grid._inbox.run_one(time.monotonic() + 0.2):
                    pass
            goodbye = mallory.dismissed()
        assert goodbye.code == code and reason in goodbye.reason
    assert len(message_ids) == 1  # the same request, again and again
    assert error.metadata.src_node_id == 3 and error.has_error()
    assert f"mallory was excluded from the run: {goodbye.reason}" in str(error.error.reason)
    assert cluster.grid.faults().rejected == 3
    assert sorted(cluster.grid.get_node_ids()) == [1, 2]
    assert cluster.grid.ledger.counts["mallory"]["up"].frames == 0
    with RawChild(cluster.address, hello("mallory")) as again:
        assert again.dismissed() == goodbye
    cluster.go_on()


def test_a_child_that_is_needed_for_the_quorum_may_restart(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    cluster.grid.roster.quorum = 4
    replies = cluster.grid.stream([say("x", 3), say("x", 4)])
    with cluster.attach("victim") as victim:
        victim.send(frame_of(answer(asked(victim))))
        assert text(next(replies)) == "x"
    for code in (pb.Goodbye.BREACH, pb.Goodbye.BREACH, pb.Goodbye.REFUSED):
        with cluster.attach() as mallory:
            request = asked(mallory)
            mallory.send(b"")
            assert mallory.dismissed().code == code
        cluster.has_left(3)
    assert cluster.grid.roster.status("mallory")[0] == "turned away"
    assert "mallory was disconnected until it is started again: " in caplog.text
    with RawChild(cluster.address, hello("mallory")) as same:
        assert same.dismissed().code == pb.Goodbye.REFUSED
    with RawChild(cluster.address, hello("mallory", instance="another")) as mended:
        assert mended.welcomed().node_id == 3
        assert asked(mended).metadata == request.metadata
        mended.send(frame_of(answer(request, "sorry")))
        assert [text(reply) for reply in replies] == ["sorry"]
    assert not cluster.grid.roster.banned


def test_many_violations_on_one_stream_count_once(cluster: Cluster) -> None:
    with cluster.attach() as mallory:
        for _ in range(50):
            mallory.send(frames.encode_step_frame(pb.Ballot(round=1, step=1)))
        assert mallory.dismissed().code == pb.Goodbye.BREACH
    assert cluster.grid.faults().rejected == 1
    cluster.go_on()


@pytest.mark.medium
def test_no_first_frame_disturbs_the_others(cluster: Cluster) -> None:
    mutator, refused = Mutator(7), 0
    for _ in range(cases(400)):
        with RawChild(cluster.address, mutator.bytes([hello("mallory"), hello("a")])) as child:
            frame = child.read()
            if frame.WhichOneof("kind") == "goodbye":
                refused += frame.goodbye.code == pb.Goodbye.REFUSED
            else:
                assert frame.welcome.node_id == 3
        cluster.has_left(3)
    cluster.go_on()
    assert cluster.grid.faults().rejected == refused > cases(130)


def found_out(cluster: Cluster) -> None:
    """Wait until the grid, which continues, has disconnected a child."""
    while not cluster.grid.faults().rejected:
        cluster.go_on()


@pytest.mark.parametrize("reason", ["not a frame", "a reply without a request"])
def test_violations_without_a_request_disconnect_the_child(cluster: Cluster, reason: str) -> None:
    with cluster.attach() as mallory:
        mallory.send(b"\xff" if reason == "not a frame" else frame_of(answer(say("unasked", 3))))
        found_out(cluster)
        assert reason in mallory.dismissed().reason


def test_a_second_reply_to_the_same_request(cluster: Cluster) -> None:
    with cluster.attach() as mallory:
        replies = cluster.grid.stream([say("x", 1), say("x", 3)])
        assert text(next(replies)) == "a heard x"
        reply = frame_of(answer(asked(mallory)))
        mallory.send(reply)
        assert [text(r) for r in replies] == ["x"]
        mallory.send(reply)
        found_out(cluster)
        assert mallory.dismissed().reason == "it sent a reply without a request"
    count = cluster.grid.ledger.counts["mallory"]["up"]
    assert (count.frames, count.messages) == (1, len(reply))


def found_out_and_asked_again(cluster: Cluster, mallory: RawChild, reason: str) -> None:
    """Check that mallory was disconnected, and gets the same request when it has reconnected."""
    found_out(cluster)
    goodbye = mallory.dismissed()
    assert (goodbye.code, goodbye.reason) == (pb.Goodbye.BREACH, reason)


@pytest.mark.parametrize(
    ("forged", "reason"),
    [
        ({"_reply_to_message_id": "unheard of"}, "it replied to a request that it did not get"),
        ({"_src_node_id": 1}, "it replied in the name of another node"),
    ],
)
def test_a_forged_reply_is_rejected(cluster: Cluster, forged: dict[str, Any], reason: str) -> None:
    replies = cluster.grid.stream([say("x", 3)])
    with cluster.attach() as mallory:
        request = asked(mallory)
        mallory.send(frame_of(answer(request, **forged)))
        found_out_and_asked_again(cluster, mallory, reason)
    with cluster.attach() as mallory:
        again = asked(mallory)
        assert again.metadata == request.metadata
        mallory.send(frame_of(answer(again, "sorry")))
        assert [text(reply) for reply in replies] == ["sorry"]
    assert (cluster.grid.faults().late, cluster.grid.faults().rejected) == (0, 1)
    cluster.go_on()


def test_a_reply_to_another_child_s_request(cluster: Cluster) -> None:
    with cluster.attach("victim") as victim:
        replies = cluster.grid.stream([say("x", n) for n in (3, 4)])
        wanted = asked(victim)
        with cluster.attach() as mallory:
            forged = answer(asked(mallory), _reply_to_message_id=wanted.metadata.message_id)
            mallory.send(frame_of(forged))
            found_out_and_asked_again(cluster, mallory, "it replied to a request to victim")
        victim.send(frame_of(answer(wanted, "from the victim")))
        assert text(next(replies)) == "from the victim"
        with cluster.attach() as mallory:
            mallory.send(frame_of(answer(asked(mallory), "its own")))
            assert [text(reply) for reply in replies] == ["its own"]
    assert cluster.grid.faults().rejected == 1


def test_the_longest_frame_is_read_and_no_longer_one(cluster: Cluster) -> None:
    with cluster.attach() as mallory:
        replies = cluster.grid.stream([say("x", n) for n in (1, 2, 3)])
        first = {text(next(replies)), text(next(replies))}
        assert first == {"a heard x", "b heard x"}
        request = asked(mallory)
        mallory.send(frames.encode_progress(bytes(MAX_FRAME - 3)))  # and 4 bytes of the frame
        with pytest.raises(grpc.RpcError) as caught:
            mallory.read()
        assert caught.value.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
    cluster.go_on()
    cluster.has_left(3)
    with cluster.attach() as mallory:
        again = asked(mallory)
        assert again.metadata.message_id == request.metadata.message_id
        mallory.send(frames.encode_progress(bytes(MAX_FRAME - 4)))
        mallory.send(frame_of(answer(again, "short")))
        assert [text(reply) for reply in replies] == ["short"]
    assert cluster.progress == [("mallory", bytes(MAX_FRAME - 4))]


def test_progress_that_cannot_be_shown_stops_nothing(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    with cluster.attach() as mallory:
        replies = cluster.grid.stream([say("x", n) for n in (1, 3)])
        next(replies)
        for progress in (b"good", b"no JSON", b""):
            mallory.send(frames.encode_progress(progress))
        mallory.send(frame_of(answer(asked(mallory))))
        assert [text(reply) for reply in replies] == ["x"]
    assert cluster.progress == [("mallory", b"good"), ("mallory", b"no JSON"), ("mallory", b"")]
    assert "the progress of mallory could not be shown" in caplog.text
    assert cluster.grid.faults().rejected == 0


@pytest.mark.medium
def test_a_child_that_comes_and_goes_without_end_does_not_fill_the_log(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level("INFO", "hierfl.link.link_grid"):
        for _ in range(3 * MAX_LINES_PER_PEER):
            cluster.attach().close()
            cluster.has_left(3)
    lines = [line for line in caplog.messages if line.startswith("mallory ")]
    assert len(lines) == MAX_LINES_PER_PEER
    assert any("disconnected" in line for line in lines)
