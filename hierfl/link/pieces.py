"""Sends long messages in pieces, and no faster than the peer confirms their arrival.

gRPC would hand megabytes to the buffers of the kernel, of a modem or of a forwarder at once. On a
slow link, gRPC's ping then waits behind these bytes, and the connection counts as dead. With
receipts, only a few seconds' worth of bytes are under way, and both ends keep hearing from each
other.

On a paced call, a gRPC message is one of three things:

    empty                           a receipt
    `MARK`, a byte of flags, data   a piece of a message
    anything else                   a whole message
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Iterator
from io import BytesIO

from hierfl.errors import LinkError
from hierfl.link.channel_options import FLOW_WINDOW_BYTES

RECEIPT = b""
MARK = b"\0hfl\xa7\x1c\xe5"
"""The start of a piece. A message that happens to start with it is sent as a piece, too."""

IS_LAST = 1
WANTS_RECEIPT = 2

EMPTY_PIECE = MARK + b"\0"
"""A piece that adds nothing to any message, and so can be sent at any time, as a probe."""

MIN_BATCH_BYTES = 1 << 10
FIRST_BATCH_BYTES = 4 << 10
MAX_BATCH_BYTES = FLOW_WINDOW_BYTES // 2
"""The largest batch. A batch is what one receipt confirms; two batches may be under way."""

GROWTH_DELAY_S = 1.0
SHRINK_DELAY_S = 2.5
"""The seconds of delay above which batches halve; below `GROWTH_DELAY_S`, batches double.

Both are measured in excess of the shortest delay so far, as in LEDBAT (RFC 6817).
"""


class MessageTooLong(LinkError):
    """The pieces of a message exceed the limit, which gRPC can only check for each piece."""


class MessagePacer:
    """One end of a call: splits what it sends, and joins what it receives, without I/O.

    Args:
        limit: the longest message that is accepted, in bytes.
        max_piece: the most bytes of a message that are sent in one piece.

    Attributes:
        owed_receipts: how many receipts the caller has yet to send; it counts them down.
    """

    def __init__(self, limit: int, max_piece: int = MAX_BATCH_BYTES) -> None:
        self.owed_receipts = 0
        self._max_piece = max_piece
        self._limit = limit
        self._partial = BytesIO()
        self._batch_limit = FIRST_BATCH_BYTES
        self._batch_size = 0
        self._batch_began_at = 0.0
        self._unconfirmed = deque[tuple[int, float, float]]()  # limit, first and last write
        self._min_delay_s = math.inf

    @property
    def must_wait(self) -> bool:
        """Whether a receipt must arrive before the next piece is taken from `split`."""
        return len(self._unconfirmed) >= 2

    def split(self, message: bytes) -> Iterator[bytes]:
        """Yield the gRPC messages for a message; take each one only when it can be sent."""
        start = 0
        while True:
            if not self._batch_size:
                self._batch_began_at = time.monotonic()
            room = max(self._batch_limit - self._batch_size, MIN_BATCH_BYTES)
            end = min(start + min(room, self._max_piece), len(message))
            self._batch_size += end - start
            flags = IS_LAST if end == len(message) else 0
            if self._batch_size >= self._batch_limit:
                flags |= WANTS_RECEIPT
                batch = (self._batch_limit, self._batch_began_at, time.monotonic())
                self._unconfirmed.append(batch)
                self._batch_size = 0
            if flags == IS_LAST and not start and message and not message.startswith(MARK):
                yield message
            else:
                yield b"".join((MARK, bytes([flags]), memoryview(message)[start:end]))
            if flags & IS_LAST:
                return
            start = end

    def feed(self, data: bytes) -> bytes | None:
        """Process a gRPC message from the peer; return the message that it completes, or None.

        Raises:
            LinkError: if it violates the protocol, or the message is too long.
        """
        if data == RECEIPT:
            self._confirm_batch()
            return None
        if not data.startswith(MARK):
            return data
        if len(data) == len(MARK):
            raise LinkError("a piece without flags")
        flags = data[len(MARK)]
        self.owed_receipts += bool(flags & WANTS_RECEIPT)
        self._partial.write(memoryview(data)[len(MARK) + 1 :])
        if self._partial.tell() > self._limit:
            raise MessageTooLong(f"a message of more than the {self._limit} bytes that are allowed")
        if not flags & IS_LAST:
            return None
        message = self._partial.getvalue()  # does not copy
        self._partial = BytesIO()
        return message

    def _confirm_batch(self) -> None:
        if not self._unconfirmed:
            raise LinkError("a receipt for nothing")
        limit, began_at, ended_at = self._unconfirmed.popleft()
        now = time.monotonic()
        self._min_delay_s = min(self._min_delay_s, now - ended_at)
        # A batch of many short messages may span pauses, which say nothing about the link. So it
        # must be quick from its first byte to grow, and slow from its last one to shrink.
        if now - began_at < self._min_delay_s + GROWTH_DELAY_S:
            self._batch_limit = min(max(self._batch_limit, 2 * limit), MAX_BATCH_BYTES)
        elif now - ended_at > self._min_delay_s + SHRINK_DELAY_S:
            self._batch_limit = max(min(self._batch_limit, limit // 2), MIN_BATCH_BYTES)
