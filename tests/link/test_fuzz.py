"""Bytes that nobody has made with care: only typed errors come out of the parsers."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import pytest
from flwr.app import Message
from hypothesis import example, given, settings
from hypothesis import strategies as st

from hierfl.errors import LinkError, PayloadError
from hierfl.link import flower_compat, frames
from hierfl.link import link_pb2 as pb
from hierfl.link.flower_compat import count_payload_bytes
from hierfl.link.frames import WireFrame
from hierfl.link.memory_grid import MemoryGrid
from hierfl.link.responder import RequestResponder
from hierfl.protocol.messages import (
    Base,
    BaseAck,
    OutOfSync,
    Redo,
    Redone,
    Report,
    Round,
    from_record_dict,
    parse_round,
)
from tests.link.sample_frames import BYTES
from tests.link.trees import say, text

KINDS = (Base, BaseAck, Round, Redo, Redone, Report, OutOfSync)
FRAMES = [data for name, data in BYTES.items() if not name.startswith("content")]
MESSAGES = [frames.parse_frame(BYTES[name]).message for name in BYTES if name.startswith("message")]

INDEXES = st.integers(0, 2**16)
EDITS = st.tuples(
    st.sampled_from(["change", "cut", "double", "insert", "join"]), INDEXES, st.binary(max_size=9)
)
MUTATIONS = st.tuples(INDEXES, st.lists(EDITS, min_size=1, max_size=4))


def apply_mutation(mutation, originals: list[bytes]) -> bytes:
    """Return one of the originals with some bytes changed, cut out, doubled or put in."""
    chosen, edits = mutation
    data = bytearray(originals[chosen % len(originals)])
    for kind, index, noise in edits:
        at = index % (len(data) + 1)
        end = min(len(data), at + len(noise))
        match kind:
            case "change":
                data[at:end] = noise[: end - at]
            case "cut":
                del data[at:end]
            case "double":
                data[at:at] = data[at:end]
            case "insert":
                data[at:at] = noise
            case "join":
                data += originals[index % len(originals)]
    return bytes(data)


def mutated(originals: list[bytes]) -> st.SearchStrategy[bytes]:
    return MUTATIONS.map(lambda mutation: apply_mutation(mutation, originals))


@pytest.mark.medium
@given(st.binary(max_size=80) | mutated(FRAMES))
@example(b"")
@settings(max_examples=400)
def test_arbitrary_bytes_are_parsed_as_a_frame_or_refused(data: bytes) -> None:
    try:
        frame = frames.parse_frame(data)
    except LinkError as error:
        assert len(str(error)) < 100
    else:
        assert frame.WhichOneof("kind") in pb.Frame.DESCRIPTOR.fields_by_name


def parse_message(data: bytes) -> None:
    try:
        message = flower_compat.message_from_bytes(data)
    except ValueError:
        return
    assert message.has_content() != message.has_error()
    read(message)


def read(message: Message) -> None:
    """Do with a message what cloud, edges and devices do before they know that it is sound."""
    assert isinstance(message.metadata.reply_to_message_id, str)
    assert isinstance(message.metadata.src_node_id, int)
    with suppress(PayloadError):
        parse_round(message)
    if not message.has_content():
        assert message.error.reason is None or isinstance(message.error.reason, str)
        return
    assert count_payload_bytes(message.content) >= 0
    for kind in KINDS:
        try:
            content = from_record_dict(kind, message.content)
        except PayloadError:
            continue
        assert type(content) is kind


@pytest.mark.medium
@given(st.binary(max_size=80) | mutated(MESSAGES))
@example(b"")
@settings(max_examples=600)
def test_arbitrary_bytes_are_parsed_as_a_message_or_refused(data: bytes) -> None:
    parse_message(data)


@pytest.mark.parametrize("data", MESSAGES)
def test_cut_messages(data: bytes) -> None:
    for end in range(len(data)):
        parse_message(data[:end])


class Liar(RequestResponder):
    """A child that answers with whatever bytes it is given."""

    def __init__(self, lie: Callable[[bytes], bytes]) -> None:
        self._lie = lie

    def answer(self, frame: WireFrame) -> WireFrame:
        return WireFrame(self._lie(frames.parse_frame(frame.data).message))

    def clear_cache(self) -> None:
        pass


@given(st.lists(MUTATIONS, min_size=3, max_size=3))
def test_a_grid_survives_any_reply(mutations) -> None:
    # Drawn in advance: a reply contains the time, so the number of attempts can differ between
    # two runs of one example, and hypothesis requires the same draws in both.
    remaining = iter(mutations)

    def lie(request: bytes) -> bytes:
        truth = frames.parse_frame(tell_the_truth(request)).message
        return frames.encode_message(apply_mutation(next(remaining), [truth, *MESSAGES]))

    grid = MemoryGrid({"honest": Liar(tell_the_truth), "liar": Liar(lie)})
    first, second = grid.send_and_receive([say("x", 1), say("x", 2)])
    assert text(first) == "x"
    assert second.metadata.src_node_id == 2
    banned = 2 not in grid.get_node_ids()
    assert banned == (grid.faults().rejected == 3) == ("liar" in grid.roster.banned)
    read(second)


def tell_the_truth(request: bytes) -> bytes:
    message = flower_compat.message_from_bytes(request)
    reply = Message(message.content, reply_to=message)
    return frames.encode_message(flower_compat.message_to_bytes(reply))
