"""Writes the frames of one connection, in bundles if several streams share the connection."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Protocol

from hierfl.link import link_pb2 as pb
from hierfl.link.deflate import FrameDeflater
from hierfl.link.frames import (
    StepAnswer,
    WireFrame,
    encode_step_frame,
    encode_usage,
    parse_protobuf,
)

PART_OVERHEAD_BYTES = 16
"""An upper estimate of the framing bytes of one message in a bundle."""

IdentityProof = tuple[bytes, bytes]
"""A node's certificate (DER), and its signature of `connections.make_stream_statement`."""


MAX_BALLOTS_PER_SUM = 2048
"""The maximum number of ballots in one sum, so that their losses fit into a frame."""


class BallotAccumulator(Protocol):
    """Adds up the ballots of a process's devices, so that the edge handles one sum for them all."""

    def add(self, ballot: bytes, /) -> None:
        """Add one device's vote, a packed bit per coordinate, to the running sum."""

    def encode_counts(self) -> bytes:
        """Return each coordinate's count of negative votes, in the format of `BallotSum.planes`.

        That format has one packed bit vector for each binary digit of the counts.
        """


_QueuedFrame = tuple[int, bytes | WireFrame | None, IdentityProof | None]
"""The stream number, frame and proof of identity of a queued frame; see `FrameWriter.put`."""


class FrameWriter:
    """Queues the frames of one connection and writes them to gRPC.

    Short messages of several streams are sent together in a bundle, and equal messages only once:
    most of an edge's CPU time is gRPC's overhead per message.

    Args:
        max_bundle_bytes: the maximum size of a bundle of several messages; None: the connection has
            a single stream, and no bundles.
        make_accumulator: returns an empty sum of ballots; None: ballots are sent one by one.
        on_written: called whenever the queue has been written completely.
    """

    def __init__(
        self,
        max_bundle_bytes: int | None,
        make_accumulator: Callable[[], BallotAccumulator] | None = None,
        on_written: Callable[[], None] = lambda: None,
    ) -> None:
        self._max_bundle_bytes = max_bundle_bytes
        self._make_accumulator = make_accumulator
        self._on_written = on_written
        self._queue: list[_QueuedFrame] = []
        self._sums: dict[tuple[int, int, int, int], tuple[pb.Part, BallotAccumulator]] = {}
        self._summed_count = 0
        # `run` waits for this future, which is cheaper than an Event.
        self._wakeup: asyncio.Future[None] | None = None
        self._is_closed = False
        self._deflate: Callable[[bytes], bytes] = bytes  # returns the frame itself

    def start_deflating(self) -> None:
        """Compress short frames from now on, unless they are sent in bundles."""
        self._deflate = FrameDeflater().deflate

    @property
    def unsent_count(self) -> int:
        """The number of messages that wait to be written."""
        return len(self._queue)

    def put(
        self, stream: int, message: bytes | WireFrame | None, proof: IdentityProof | None = None
    ) -> None:
        """Send a message in a stream, or end it with None."""
        self._queue.append((stream, message, proof))
        self._wake()

    def put_answer(self, stream: int, answer: StepAnswer, usage: pb.Usage | None = None) -> None:
        """Queue a device's reply to a step request; if enabled, add a plain ballot to a sum."""
        frame = encode_step_frame(answer)
        if not (
            self._make_accumulator
            and isinstance(answer, pb.Ballot)
            and not answer.buffers
            and not answer.quantities
            and (signs := answer.ballot)
        ):
            self.put(stream, frame + encode_usage(usage))
            return
        round_ = answer.round
        step = answer.step
        size = len(frame)
        # The last element starts a new sum whenever one is full.
        key = (round_, step, size, self._summed_count // MAX_BALLOTS_PER_SUM)
        if key not in self._sums:
            head = pb.BallotSum(round=round_, step=step, payload=len(signs), size=size)
            self._sums[key] = pb.Part(ballots=head), self._make_accumulator()
        part, total = self._sums[key]
        total.add(signs)
        part.streams.append(stream)
        part.ballots.losses.append(answer.loss)
        if usage is not None:
            part.ballots.usage.CopyFrom(usage)
            part.ballots.compute_us.append(round(usage.compute_s * 1e6))
        self._summed_count += 1
        self._wake()

    def close(self) -> None:
        """Let `run` return when everything is written."""
        self._is_closed = True
        self._wake()

    async def run(self, write: Callable[[bytes], Awaitable[object]]) -> None:
        """Write to a gRPC stream until the writer is closed."""
        new_future = asyncio.get_running_loop().create_future
        while True:
            while self._queue or self._sums:
                for data in self._drain_queue():
                    await write(data)
            if self._is_closed:
                return
            # Created before the callback, so that a frame which the callback queues wakes us.
            self._wakeup = new_future()
            self._on_written()
            await self._wakeup

    def take_first_message(self, max_bytes: int) -> bytes:
        """Remove the first hellos from the queue, and return them as one gRPC message.

        Args:
            max_bytes: the size up to which further hellos join the first one.
        """
        if self._max_bundle_bytes is None:
            _, hello, _ = self._queue.pop(0)
            assert isinstance(hello, bytes)
            return hello
        bundle = next(_pack_bundles(self._queue, max_bytes))
        del self._queue[: sum(len(part.streams) for part in parse_bundle(bundle))]
        return bundle

    def _wake(self) -> None:
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(None)

    def _drain_queue(self) -> Iterator[bytes]:
        """Empty the queue, and yield its content as gRPC messages."""
        frames_left = self._queue
        sums = self._sums.values()
        self._queue = []
        self._sums = {}
        self._summed_count = 0
        if self._max_bundle_bytes is None:
            for _, message, _ in frames_left:
                if isinstance(message, WireFrame):
                    yield self._deflate(message.data)
                    yield from message.payload_chunks()
                elif message is not None:
                    yield self._deflate(message)
            return
        for part, total in sums:
            part.ballots.planes = total.encode_counts()
            yield pb.Bundle(parts=[part]).SerializeToString()
        while frames_left:  # a payload that several streams have in common is written once
            ready = list[_QueuedFrame]()
            deferred = list[_QueuedFrame]()
            by_payload: dict[int, list[tuple[int, WireFrame]]] = {}
            busy = set[int]()
            for queued in frames_left:
                stream, message, _ = queued
                # A stream's next frame must not come between a frame and its chunks.
                if stream in busy:
                    deferred.append(queued)
                    continue
                ready.append(queued)
                if isinstance(message, WireFrame) and message.payloads:
                    busy.add(stream)
                    by_payload.setdefault(id(message.payloads), []).append((stream, message))
            yield from _pack_bundles(ready, self._max_bundle_bytes)
            for group in by_payload.values():
                streams = [stream for stream, _ in group]
                for chunk in group[0][1].payload_chunks():
                    part = pb.Part(streams=streams, message=chunk)
                    yield pb.Bundle(parts=[part]).SerializeToString()
            frames_left = deferred


def _pack_bundles(queue: Sequence[_QueuedFrame], max_bundle_bytes: int) -> Iterator[bytes]:
    """Yield bundles of frames without their payload; equal consecutive frames share a part."""
    bundle = pb.Bundle()
    size = 0
    last = None
    for stream, message, proof in queue:
        data = message.data if isinstance(message, WireFrame) else message
        if data is not None and proof is None and last is not None and data == last[0]:
            last[1].streams.append(stream)
            continue
        length = len(data or b"") + sum(map(len, proof or ()))
        if size and size + length > max_bundle_bytes:
            yield bundle.SerializeToString()
            bundle = pb.Bundle()
            size = 0
        part = bundle.parts.add(streams=[stream], message=data or b"", end=data is None)
        if proof is not None:
            part.certificate, part.signature = proof
        last = None if data is None or proof is not None else (data, part)
        size += length + PART_OVERHEAD_BYTES
    if size:
        yield bundle.SerializeToString()


def parse_bundle(data: bytes) -> Sequence[pb.Part]:
    """Split a gRPC message that bundles several streams' frames; raise LinkError if malformed."""
    return parse_protobuf(pb.Bundle, data, "a bundle").parts
