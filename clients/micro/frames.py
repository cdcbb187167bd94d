"""The gateway's side of the frames that it exchanges with boards; see micro-protocol.md."""

from __future__ import annotations

import struct
from collections.abc import Callable
from enum import IntEnum, IntFlag
from typing import NamedTuple
from zlib import crc32

from hierfl.errors import PayloadError

VERSION = 1
"""The version of the frames."""

REVISION = 2
"""The revision of the messages; a gateway admits only boards that have the same."""

HEADER = struct.Struct("<BBHH")
"""The version, the kind, the sequence number, and the bytes of the body."""

CHECKSUM = struct.Struct("<I")

MAX_BODY_BYTES = 0xFFFF


class MessageKind(IntEnum):
    """The kinds of requests. A reply has the kind of its request, or `ERROR`."""

    HELLO = 1
    COLUMNS = 2
    SUMMARIZE = 3
    SETUP = 4
    WEIGHTS = 5
    ROUND = 6
    STEP = 7
    SCALES = 8
    EVALUATE = 9
    FINISH = 10
    ERROR = 11
    SPLIT = 12
    MEASURE = 13
    SCORE = 14
    PAUSE = 15
    BUSY = 16


class MissingFlags(IntFlag):
    """What a board does about a missing feature; without a flag, it leaves the row out.

    With `BLANKS_CODES`, a code such as -999 in a row that is to be learnt is missing, too.
    """

    REPEATS_LAST = 1
    KEEPS_MISSING = 2
    BLANKS_CODES = 4


class BaseSource(IntEnum):
    """Where a board takes the model from which a round starts."""

    WEIGHTS = 0
    CHANGE = 1
    FLASH = 2


class StepFlags(IntFlag):
    """What a `STEP` contains, and what the board does in it."""

    HAS_DECISION = 1
    HAS_ZERO_SIGNS = 2
    INVERTS_ZERO_SIGNS = 4
    WANTS_MEANS = 8
    FEEDS_BACK = 16


BoardRequest = Callable[[MessageKind, bytes], bytes]
"""Sends a request to a board, and returns the body of its reply."""


class BoardFrame(NamedTuple):
    """A request or a reply; a reply has the sequence number of its request."""

    kind: int
    sequence: int
    body: bytes

    def to_bytes(self) -> bytes:
        """Return the header, the body, and the CRC-32 of both."""
        data = HEADER.pack(VERSION, self.kind, self.sequence, len(self.body)) + self.body
        return data + CHECKSUM.pack(crc32(data))

    @classmethod
    def from_bytes(cls, data: bytes) -> BoardFrame:
        """Parse one whole frame.

        Raises:
            PayloadError: if its version, length or checksum is wrong.
        """
        if len(data) != count_frame_bytes(data):
            raise PayloadError("a frame of the wrong length")
        if data[-CHECKSUM.size :] != CHECKSUM.pack(crc32(data[: -CHECKSUM.size])):
            raise PayloadError("a frame with a wrong checksum")
        _, kind, sequence, _ = HEADER.unpack_from(data)
        return cls(kind, sequence, data[HEADER.size : -CHECKSUM.size])


def count_frame_bytes(start: bytes) -> int:
    """Return the length of the frame that begins with these bytes.

    Raises:
        PayloadError: if they are no header of this version.
    """
    if len(start) < HEADER.size or start[0] != VERSION:
        raise PayloadError(f"bytes that are no frame of version {VERSION}")
    return HEADER.size + int(HEADER.unpack_from(start)[3]) + CHECKSUM.size
