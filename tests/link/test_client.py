"""LinkClient with parents that send a goodbye, violate the protocol or cannot be reached."""

from __future__ import annotations

import asyncio
import gc
import threading
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

import hierfl.link.connector
from hierfl.errors import (
    HierflError,
    LinkError,
    ParentFailed,
    ParentUnreachable,
    PeerRefused,
    RunFailed,
)
from hierfl.flower.link.voting_client import LinkClient
from hierfl.link import flower_compat, frames
from hierfl.link import link_pb2 as pb
from hierfl.link.client import serve_clients
from hierfl.link.connections import (
    MAX_UNREAD_FRAMES,
    MAX_UNSENT_FRAMES,
    ChildStream,
    ConnectionPool,
)
from hierfl.link.connector import ParentBusy, ParentConnector, RetryPolicy
from hierfl.link.failover_client import FailoverClient
from hierfl.link.link_grid import LinkGrid
from hierfl.link.loop import LinkLoop
from hierfl.link.versions import PROTOCOL_VERSION
from hierfl.version import __version__
from tests.link.raw import EMPTY_MESSAGE, RawParent
from tests.link.trees import LIMIT_S, Leaf, echo_app, echoing, say
from tests.support.machines.ports import reserve_address

WELCOME = frames.encode_welcome(run="run-7", node_id=5, model="m", max_frame=1000)


def outcome(*sent: bytes, **options: Any) -> tuple[str, BaseException | None]:
    """Return the parent's address and what `serve` raises at a parent that sends these frames."""

    def script(heard: Iterator[bytes]) -> Iterator[bytes]:
        next(heard)
        yield from sent
        for _ in heard:
            pass

    with RawParent(script) as parent:
        return parent.address, echoing(parent.address, **options).join()


def test_a_client_says_hello_first_and_knows_its_run_at_the_next() -> None:
    hellos: list[pb.Frame] = []

    def script(heard: Iterator[bytes]) -> Iterator[bytes]:
        hellos.append(frames.parse_frame(next(heard)))
        yield WELCOME
        if len(hellos) == 2:
            yield frames.encode_goodbye(pb.Goodbye.DONE, "")

    with RawParent(script) as parent:
        client = LinkClient(parent.address, "a", echo_app("a"), model="m", plan="p")
        assert Leaf(client, "a").join() is None
    body = pb.Hello(
        name="a",
        protocol=PROTOCOL_VERSION,
        model="m",
        plan="p",
        release=__version__,
        inflates=True,
        may_vote=True,
    )
    body.instance = hellos[0].hello.instance
    assert len(body.instance) == 16
    assert hellos[0] == pb.Frame(hello=body)
    body.run = "run-7"
    assert hellos[1] == pb.Frame(hello=body)
    assert client.context.node_id == 5
    assert client.context.node_config == {"name": "a"}


GOODBYES: list[tuple[pb.Goodbye.Code, type[HierflError], str]] = [
    (pb.Goodbye.FAILED, ParentFailed, "the run has failed: because"),
    (pb.Goodbye.REFUSED, PeerRefused, "refused a: because"),
    (pb.Goodbye.UNSPECIFIED, PeerRefused, "refused a: because"),
]


@pytest.mark.parametrize("first", [[], [WELCOME]], ids=["at once", "after the welcome"])
@pytest.mark.parametrize(("code", "kind", "message"), GOODBYES)
def test_each_goodbye_raises_its_error(
    code: pb.Goodbye.Code, kind: type[HierflError], message: str, first: list[bytes]
) -> None:
    _, error = outcome(*first, frames.encode_goodbye(code, "because"))
    assert type(error) is kind
    assert message in str(error)


REQUEST = flower_compat.message_to_bytes(say("x", 1))


def test_a_goodbye_is_read_although_a_late_ballot_cannot_be_written() -> None:
    voting, sent, gone = threading.Event(), threading.Event(), threading.Event()

    def script(heard: Iterator[bytes]) -> Iterator[bytes]:
        next(heard)
        yield WELCOME
        yield frames.encode_step_frame(pb.StepRequest(round=1, step=1))
        voting.wait(LIMIT_S)
        yield from [frames.encode_message(REQUEST)] * 10
        yield frames.encode_goodbye(pb.Goodbye.DONE, "", best=3)
        sent.set()

    def vote(request: pb.StepRequest) -> pb.Ballot:
        voting.set()
        gone.wait(LIMIT_S)
        return pb.Ballot(round=1, step=1)

    with RawParent(script) as parent:
        client = LinkClient(parent.address, "a", echo_app("a"), vote, patience=1)
        leaf = Leaf(client, "a")
        assert sent.wait(LIMIT_S)
        parent.finish()  # it waits for the reply to a ping, which thus follows the goodbye
    gone.set()
    assert leaf.join() is None
    assert client.best == 3


@pytest.mark.parametrize(
    ("frame", "message"),
    [
        (b"\xff\xff", "2 bytes that are not a frame"),
        (EMPTY_MESSAGE, "a frame of an unknown kind"),
        (frames.encode_hello("a", run="", model="", plan=""), "a frame of the kind hello"),
        (frames.encode_progress(b""), "a frame of the kind progress"),
        (
            frames.encode_step_frame(pb.StepRequest(round=1, step=1)),
            "a frame of the kind step_request",
        ),
        (frames.encode_step_frame(pb.Ballot()), "a frame of the kind ballot"),
        (frames.encode_message(b"\xff"), "not a Flower message"),
        (frames.encode_message(REQUEST[:-1]), "not a Flower message"),
    ],
    ids=[  # no time in them
        "no frame",
        "no kind",
        "hello",
        "progress",
        "request",
        "ballot",
        "no message",
        "cut short",
    ],
)
def test_a_parent_that_breaks_the_protocol(frame: bytes, message: str) -> None:
    address, error = outcome(WELCOME, frame)
    assert type(error) is LinkError
    assert f"the parent at {address} sent" in str(error)
    assert message in str(error)


def of_type(kind: str) -> bytes:
    """Return a request of a message type that Flower's own constructor may refuse."""
    message = say("x", 1)
    message.metadata.__dict__["_message_type"] = kind
    return frames.encode_message(flower_compat.message_to_bytes(message))


def test_a_message_type_that_is_none_is_shown_escaped() -> None:
    _, error = outcome(WELCOME, of_type("\x1b[2J\nall is well"))
    assert type(error) is LinkError and str(error).isprintable()


@pytest.mark.parametrize("kind", ["query.unknown", "train.unknown"])
def test_a_message_without_a_function_in_the_app_is_one_line_in_the_log(
    kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    request = of_type(kind)
    assert outcome(WELCOME, request, frames.encode_goodbye(pb.Goodbye.DONE, ""))[1] is None
    (record,) = [logged for logged in caplog.records if logged.levelname == "ERROR"]
    assert record.exc_info is None
    assert record.getMessage() == f"the app has no function for a message of type {kind}"


def test_a_frame_that_is_too_long_is_not_read_and_not_asked_for_again() -> None:
    _, error = outcome(WELCOME, frames.encode_message(bytes(2000)), max_frame=1000)
    assert type(error) is LinkError
    assert "longer than the link allows" in str(error)


def test_a_reply_that_is_too_long_ends_the_child() -> None:
    with LinkGrid("127.0.0.1:0", ["a"]) as grid:
        leaf = echoing(grid.open(max_frame=1000))
        grid.push_messages([say("1000", 1, "query.bulk")])
        error = leaf.join()
    assert type(error) is LinkError
    assert "longer than the link allows" in str(error)


@pytest.mark.medium
def test_progress_that_waits_when_the_stream_ends_is_dropped(
    caplog: pytest.LogCaptureFixture,
) -> None:
    over = threading.Event()

    def script(heard: Iterator[bytes]) -> Iterator[bytes]:
        next(heard)
        yield WELCOME
        yield frames.encode_goodbye(pb.Goodbye.DONE, "")
        over.wait(LIMIT_S)  # it neither reads nor ends the stream

    with RawParent(script) as parent, LinkLoop() as loop:

        def tell(welcome: pb.Welcome) -> None:
            for _ in range(50):  # more than the stream takes at once
                client.progress(bytes(1 << 20))

        client = LinkClient(parent.address, "a", echo_app("a"), on_welcome=tell, loop=loop)
        assert Leaf(client, "a").join() is None
        loop.run(asyncio.sleep(0.1)).result()  # the frames that wait have their turn
        over.set()
    gc.collect()  # asyncio says then what a task has raised
    assert "never retrieved" not in caplog.text


def test_an_unreachable_parent_gives_an_error_with_a_hint() -> None:
    address = reserve_address()
    error = echoing(address, patience=0.05).join()
    assert type(error) is ParentUnreachable
    assert f"a has no parent at {address}: " in str(error)
    assert "refused" in str(error)
    assert error.hint is not None


@pytest.mark.parametrize("fails_over", [False, True])
@pytest.mark.parametrize("was_welcomed", [False, True])
def test_the_remedy_for_a_lost_parent_is_not_to_check_its_address(
    was_welcomed: bool, fails_over: bool
) -> None:
    welcomes = [WELCOME] if was_welcomed else []

    def script(heard: Iterator[bytes]) -> Iterator[bytes]:
        next(heard)
        if welcomes:
            yield welcomes.pop()

    with RawParent(script) as parent:
        patience = LIMIT_S if fails_over else 1.0
        client = LinkClient(parent.address, "a", echo_app("a"), patience=patience)
        if fails_over:
            client = FailoverClient({"east": client}, after=0.5, patience=1.0)
        with pytest.raises(ParentUnreachable) as raised:
            list(serve_clients([client]))
    assert ("--stay" in raised.value.hint) == was_welcomed
    assert ("address" in raised.value.hint) != was_welcomed


def test_a_parent_that_stays_busy() -> None:
    busy = frames.encode_goodbye(pb.Goodbye.BUSY, "a is already connected")
    address, error = outcome(busy, patience=0.05)
    assert type(error) is RunFailed
    assert str(error) == f"a did not take part: a is already connected to {address}"


class Clock:
    """A clock on which time passes only in naps."""

    def __init__(self) -> None:
        self.now = 0.0
        self.naps: list[tuple[float, float]] = []  # when, and for how long

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.naps.append((self.now, seconds))
        self.now += seconds


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(hierfl.link.connector, "time", clock)
    return clock


@pytest.mark.parametrize(("is_known", "longest"), [(False, 1.0), (True, 10.0)])
def test_pauses_grow_and_are_capped(clock: Clock, is_known: bool, longest: float) -> None:
    """Before the first welcome parents are starting, so they are looked for more often."""

    def attempt(channel: object) -> None:
        raise ParentBusy("nobody is there")

    caller = ParentConnector("127.0.0.1:9", "a", patience=100.0)
    tries = RetryPolicy(caller)
    tries.was_admitted = is_known
    with pytest.raises(ParentUnreachable, match="nobody is there"):
        caller.call_with_retries(attempt, tries)
    for waited, nap in clock.naps:
        max_delay = max(0.05, min(waited / 20, 1.0) * longest)
        assert max_delay / 2 <= nap <= max_delay
    assert 100.0 < clock.now <= 100.0 + longest


def test_a_welcome_renews_patience(clock: Clock) -> None:
    welcomes = [True, False, True, True, False, False, False]

    def script(heard: Iterator[bytes]) -> Iterator[bytes]:
        next(heard)
        clock.now += 60.0
        if welcomes.pop(0):
            yield WELCOME

    with RawParent(script) as parent, pytest.MonkeyPatch.context() as patch:
        patch.setattr("hierfl.membership.retries.MAX_RETRY_DELAY_S", 0.0)
        with pytest.raises(ParentUnreachable):
            LinkClient(parent.address, "a", echo_app("a"), patience=100.0).serve()
    assert welcomes == [False]


def test_progress_reaches_the_parent() -> None:
    news: list[tuple[str, bytes]] = []
    with LinkGrid("127.0.0.1:0", ["a"], on_progress=lambda *item: news.append(item)) as grid:
        client = LinkClient(grid.open(), "a", echo_app("a"))
        client.progress(b"lost: there is no connection yet")
        leaf = Leaf(client, "a")
        assert not grid.wait_for_children(LIMIT_S)
        leaf.client.progress(b"step 1")
        leaf.client.progress(b"step 2")
        grid.send_and_receive([say("x", 1)])  # frames of one stream keep their order
        assert news == [("a", b"step 1"), ("a", b"step 2")]
        assert grid.ledger.counts["a"]["up"].frames == 1
        grid.close()
        assert leaf.join() is None


def test_neither_progress_nor_requests_pile_up() -> None:
    async def flood() -> None:
        caller = ParentConnector("127.0.0.1:9", "a")
        connection = ConnectionPool().get_connection(caller, 1000)
        with closing(
            ChildStream(connection, caller, b"", lambda _: pb.Ballot(), lambda: None)
        ) as child:
            for _ in range(2 * MAX_UNSENT_FRAMES):  # the parent does not read
                child.send_progress(b"progress")
            assert connection.writer.unsent_count == MAX_UNSENT_FRAMES
            for _ in range(MAX_UNREAD_FRAMES + 1):  # the child is busy
                child.receive(frames.encode_message(REQUEST))

    with pytest.raises(LinkError, match="frames without waiting for a reply"):
        asyncio.run(flood())
