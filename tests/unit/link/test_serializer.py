"""Any message is the same after its frame, also if the payload follows it in chunks."""

from __future__ import annotations

from collections.abc import Iterable

import pytest
from flwr.app import ConfigRecord, Message, RecordDict
from hypothesis import given

from hierfl.errors import LinkError
from hierfl.link import flower_compat
from hierfl.link.flower_compat import MessageSerializer, frame_to_message
from hierfl.link.frames import FrameReader, WireFrame
from tests.link.random_records import CONTENTS, typed

flower_compat.ensure_task_identity(1)


@pytest.mark.medium
@given(CONTENTS)
def test_a_message_is_the_same_after_its_frame(content: RecordDict) -> None:
    message = Message(content, 3, "query", group_id="1.2")
    flower = flower_compat.message_from_bytes(flower_compat.message_to_bytes(message))
    for maximum in (-1, 3, 1000):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(flower_compat, "CHUNK_BYTES", maximum)
            frame, _ = MessageSerializer().serialize(message)
            again = frame_to_message(frame)
            assert typed(again.content) == typed(flower.content)
            assert again.metadata == message.metadata


def long_message(*payloads: bytes) -> WireFrame:
    content = RecordDict({"c": ConfigRecord({str(i): p for i, p in enumerate(payloads)})})
    frame, _ = MessageSerializer().serialize(Message(content, 3, "query"))
    assert frame.payloads
    return frame


def read(frame: WireFrame, chunks: Iterable[bytes], limit: int = 1 << 20) -> object:
    """Return what arrives if a stream has these chunks after a frame."""
    reader = FrameReader(limit)
    return [reader.feed(data) for data in (frame.data, *chunks)][-1]


FIRST, SECOND = b"a" * 70_000, b"b" * 200_000


def test_the_chunks_are_put_together() -> None:
    frame = long_message(FIRST, b"", SECOND)
    chunks = [*frame.payload_chunks()]
    assert [len(chunk) for chunk in chunks] == [65_536, 4_464, 65_536, 65_536, 65_536, 3_392]
    assert read(frame, chunks) == frame
    assert read(frame, chunks[:-1]) is None


@pytest.mark.parametrize(
    ("chunks", "reason"),
    [
        ([FIRST, SECOND + b"b"], "a chunk that does not fit its message"),
        ([FIRST + SECOND], "a chunk that does not fit its message"),
        ([b""], "a chunk that does not fit its message"),
    ],
)
def test_other_chunks_are_refused(chunks: list[bytes], reason: str) -> None:
    with pytest.raises(LinkError, match=reason):
        read(long_message(FIRST, SECOND), chunks)


def test_a_payload_above_the_limit_is_not_read() -> None:
    with pytest.raises(LinkError, match="a message of 270000 bytes, and 269999 are allowed"):
        read(long_message(FIRST, SECOND), [], 269_999)


@pytest.mark.parametrize("payloads", [[], [FIRST], [FIRST, SECOND, b""]])
def test_another_number_of_payloads_is_no_message(payloads: list[bytes]) -> None:
    with pytest.raises(ValueError, match="payload"):
        frame_to_message(WireFrame(long_message(FIRST, SECOND).data, payloads))
