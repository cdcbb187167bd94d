"""Between two runs: children wait at their parent, and get the model whose run they have missed.

A parent has these methods only while it has no run. So a child that does not find them takes part
in the run that is going on. A parent that is cut off from its own parent lets the child call again.
"""

from __future__ import annotations

import asyncio
import json
import logging
import math
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import suppress
from pathlib import Path

import grpc

from hierfl.config.paths import MODEL_DESCRIPTION_FILE, MODEL_WEIGHTS_FILE
from hierfl.link import link_pb2 as pb
from hierfl.link.admission import AdmissionRefused, CallContext
from hierfl.link.connector import (
    MethodNotServed,
    ParentBusy,
    ParentConnector,
    RetryPolicy,
    format_retry_message,
)
from hierfl.link.frames import WAIT_METHOD
from hierfl.link.listener import ParentListener
from hierfl.link.options import ChildOptions

log = logging.getLogger(__name__)

GET_MODEL_METHOD = "/hierfl.link.v1.Pause/Model"
SCHEDULE_METHOD = "/hierfl.link.v1.Pause/Schedule"

SCHEDULE_TIMEOUT_S = 5.0

WAIT_POLL_S = 1.0
"""Seconds between two attempts to reach the parent, and between two checks for new data rows."""

MODEL_PART_BYTES = 1 << 20
"""The largest part of a file in one message, in bytes."""


class PauseServer:
    """A parent's gRPC methods between runs, at which children wait for the next. Thread-safe.

    Args:
        listener: where the children connect.
        model: the weights file that children can download, with its description beside it
            (NAME.json); None if there is none. The user's modules are not sent: a child has its
            own.

    Attributes:
        methods: the gRPC handlers that the listener must serve.
        supplied_children: the children that have downloaded the model, or had it already.
        open_downloads: the calls that are sending the model.
    """

    def __init__(self, listener: ParentListener, model: Path | None = None) -> None:
        self.methods = {
            WAIT_METHOD: grpc.unary_unary_rpc_method_handler(self._handle_wait),
            SCHEDULE_METHOD: grpc.unary_unary_rpc_method_handler(self._handle_schedule),
        }
        if model is not None:
            self._files = {
                MODEL_WEIGHTS_FILE: model,
                MODEL_DESCRIPTION_FILE: model.with_suffix(".json"),
            }
            self.methods[GET_MODEL_METHOD] = grpc.unary_stream_rpc_method_handler(
                self._handle_get_model
            )
        self._loop = listener.loop
        self._admission = listener.admission
        self.supplied_children = set[str]()
        self.open_downloads: set[asyncio.Task[object]] = set()
        self._is_over = False
        self._next_run_at: float | None = None
        self._calls: dict[str, tuple[pb.Waiting, asyncio.Event]] = {}

    def get_waiting_children(self) -> dict[str, pb.Waiting]:
        """Return the `Waiting` request of each waiting child, by name."""
        return {name: request for name, (request, _) in [*self._calls.items()]}

    def announce_next_run(self, seconds_left: float | None) -> None:
        """Tell the children that ask in how many seconds the next run is due; None: unknown."""
        self._next_run_at = None if seconds_left is None else time.time() + seconds_left

    def request_reconnect(self) -> None:
        """End the children's waiting calls, so that they reconnect and ask for the model again."""
        self._loop.call(self._wake_calls)

    def release_children(self) -> None:
        """Let the children begin the next run."""
        self._is_over = True
        self._loop.call(self._wake_calls)

    def _wake_calls(self) -> None:
        for _, wakeup in self._calls.values():
            wakeup.set()

    async def _handle_wait(self, data: bytes, context: CallContext) -> bytes:
        try:
            request = await self._admission.admit_call(pb.Waiting, data, context)
        except AdmissionRefused as refusal:
            await refusal.abort_call(context)
        child = self._admission.register_call(request.hello, context.peer())
        wakeup = asyncio.Event()
        self._calls[child.name] = call = request, wakeup
        try:
            if not self._is_over:
                await wakeup.wait()
        finally:
            child.leave()
            if self._calls.get(child.name) is call:  # no newer call has replaced this one
                del self._calls[child.name]
        if not self._is_over:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "it has got a new model")
        return pb.Go().SerializeToString()

    async def _handle_schedule(self, data: bytes, context: CallContext) -> bytes:
        try:
            await self._admission.admit_call(pb.Waiting, data, context)
        except AdmissionRefused as refusal:
            await refusal.abort_call(context)
        due = self._next_run_at
        return pb.NextRun(seconds_left=due and due - time.time()).SerializeToString()

    async def _handle_get_model(self, data: bytes, context: CallContext) -> AsyncIterator[bytes]:
        try:
            request = await self._admission.admit_call(pb.ModelRequest, data, context)
        except AdmissionRefused as refusal:
            await refusal.abort_call(context)
        if task := asyncio.current_task():
            self.open_downloads.add(task)
            task.add_done_callback(self.open_downloads.discard)
        sha256 = read_model_hash(self._files[MODEL_DESCRIPTION_FILE])
        if not sha256:  # an empty reply would say that the child has the right one
            await context.abort(grpc.StatusCode.NOT_FOUND, "it has no model")
        if sha256 != request.sha256:
            for name, path in self._files.items():
                with path.open("rb") as file:
                    while part := file.read(MODEL_PART_BYTES):
                        yield pb.ModelPart(file=name, data=part).SerializeToString()
        self.supplied_children.add(request.hello.name)


def read_model_hash(description: Path) -> str:
    """Return the SHA-256 in a model's JSON description; "" if it cannot be read."""
    try:
        return str(json.loads(description.read_bytes())["model_sha256"])
    except (OSError, ValueError, KeyError, TypeError):
        return ""


class _EndlessRetryPolicy(RetryPolicy):
    """Retries forever and does not repeat log lines, since a pause can take days."""

    was_admitted = True
    _last_line = ""

    def compute_delay(self, reason: str) -> float:
        self.log_once(format_retry_message(self.connector, reason))
        return WAIT_POLL_S

    def log_once(self, line: str) -> None:
        if line != self._last_line:
            log.info("%s", line)
        self._last_line = line


def wait_for_run(
    parent: ChildOptions,
    rows: Callable[[], int] = lambda: 0,
    nodes: Callable[[], Collection[str]] = tuple,
    on_connect: Callable[[], object] = lambda: None,
) -> None:
    """Wait at the parent until the next run begins; return at once if one is going on.

    Args:
        parent: the options of the link; `patience` is ignored.
        rows: returns how many new rows this node and those below it have. It is called each second.
        nodes: returns the nodes that wait with this one, below it or in its process. It is called
            each second.
        on_connect: called at each attempt to reach the parent.

    Raises:
        PeerRefused: if the parent does not admit this node.
    """
    connector = ParentConnector(**parent)
    retry_policy = _EndlessRetryPolicy(connector)

    def request() -> pb.Waiting:
        return pb.Waiting(
            hello=connector.make_hello(), rows=rows(), nodes=sorted({connector.name, *nodes()})
        )

    def wait(channel: grpc.Channel) -> None:
        sent_request = request()
        method = _make_wait_stub(channel)
        calls = [method.future(sent_request)]
        on_connect()
        while True:
            with suppress(grpc.FutureTimeoutError):
                calls[-1].result(WAIT_POLL_S)
                return
            retry_policy.log_once(f"waiting for the next run at {connector.address}")
            # gRPC cancels a call when its last reference is dropped. The old call is kept for one
            # more interval, so that the parent never sees this node without an open call.
            new_request = request()
            if new_request != sent_request:
                sent_request = new_request
                calls = [calls[-1], method.future(new_request)]
            else:
                del calls[:-1]

    with suppress(MethodNotServed):
        connector.call_with_retries(wait, retry_policy)


def ask_for_next_run(parent: ChildOptions) -> float | None:
    """Return the seconds until the next run is due; None if the parent does not say."""
    connector = ParentConnector(**parent)
    with connector.create_channel() as channel, suppress(grpc.RpcError):
        method = channel.unary_unary(
            SCHEDULE_METHOD, pb.Waiting.SerializeToString, pb.NextRun.FromString
        )
        reply = method(pb.Waiting(hello=connector.make_hello()), timeout=SCHEDULE_TIMEOUT_S)
        if reply.HasField("seconds_left") and math.isfinite(reply.seconds_left):
            return float(reply.seconds_left)
    return None


def wait_for_run_end(parent: ChildOptions) -> None:
    """Wait while the parent is in a run, in which this node takes no part."""
    log.info("waiting for the end of the run at %s", parent["address"])
    connector = ParentConnector(**parent)

    def probe(channel: grpc.Channel) -> None:
        try:
            _make_wait_stub(channel)(pb.Waiting(hello=connector.make_hello()), timeout=WAIT_POLL_S)
        except grpc.RpcError as error:
            if error.code() == grpc.StatusCode.UNIMPLEMENTED:
                raise ParentBusy("the parent is in a run without this node") from None

    connector.call_with_retries(probe, _EndlessRetryPolicy(connector))


def _make_wait_stub(channel: grpc.Channel) -> grpc.UnaryUnaryMultiCallable:
    return channel.unary_unary(WAIT_METHOD, pb.Waiting.SerializeToString, pb.Go.FromString)


def download_model_parts(
    connector: ParentConnector, channel: grpc.Channel, sha256: str
) -> Iterator[pb.ModelPart]:
    """Yield the files of the parent's model in parts; nothing if its hash is `sha256`.

    Raises:
        ParentBusy: if the parent cannot be reached, or is in a run.
    """
    call = channel.unary_stream(
        GET_MODEL_METHOD, pb.ModelRequest.SerializeToString, pb.ModelPart.FromString
    )
    try:
        yield from call(pb.ModelRequest(hello=connector.make_hello(), sha256=sha256))
    except grpc.RpcError as error:
        raise ParentBusy(str(error)) from None
