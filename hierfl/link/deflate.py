"""Compresses the short Flower messages and progress of a stream, which repeat in each round.

The metadata and keys of these messages are several times as long as the ballot of a small model.
The frames of steps, and long payloads, are nearly random and stay as they are. See
`Frame.deflated`.
"""

from __future__ import annotations

import zlib

from hierfl.errors import LinkError
from hierfl.link import link_pb2 as pb

MAX_DEFLATED_BYTES = 4096
"""The longest frame that is compressed, and so the most that a peer can make a node inflate."""

_RAW_WINDOW_BITS = -12
_MEMORY_LEVEL = 4  # with this window, about 30 kB for each stream
_FLUSH_MARK = b"\x00\x00\xff\xff"
_REPETITIVE_FIELDS = (
    pb.Frame.MESSAGE_FIELD_NUMBER,
    pb.Frame.PROGRESS_FIELD_NUMBER,
    pb.Frame.USAGE_BELOW_FIELD_NUMBER,
)


class FrameDeflater:
    """The sender's state for one stream."""

    def __init__(self) -> None:
        self._zlib = zlib.compressobj(wbits=_RAW_WINDOW_BITS, memLevel=_MEMORY_LEVEL)

    def deflate(self, frame: bytes) -> bytes:
        """Return what must be sent for a serialized frame, in the order of these calls."""
        # A frame's first byte is the protobuf tag of its kind.
        if len(frame) > MAX_DEFLATED_BYTES or frame[0] >> 3 not in _REPETITIVE_FIELDS:
            return frame
        data = self._zlib.compress(frame) + self._zlib.flush(zlib.Z_SYNC_FLUSH)
        return pb.Frame(deflated=data.removesuffix(_FLUSH_MARK)).SerializeToString()


class FrameInflater:
    """The receiver's state for one stream."""

    def __init__(self) -> None:
        self._zlib = zlib.decompressobj(_RAW_WINDOW_BITS)

    def inflate(self, data: bytes) -> bytes:
        """Return the serialized frame in `Frame.deflated`; raise LinkError if it is malformed."""
        try:
            frame = self._zlib.decompress(data + _FLUSH_MARK, MAX_DEFLATED_BYTES + 1)
        except zlib.error as error:
            raise LinkError(f"{len(data)} bytes that are not a deflated frame") from error
        if len(frame) > MAX_DEFLATED_BYTES:
            raise LinkError(f"a deflated frame of more than {MAX_DEFLATED_BYTES} bytes")
        return frame
