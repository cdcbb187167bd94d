"""Enrolment: each child sends a summary of its data, and receives the summary of all nodes' data.

Enrolment takes place before the links open, at the same addresses. Parents also reply during the
run, to children that restart or start late. Summaries are bytes here; `hierfl.rounds.enrolment`
defines their content.
"""

from __future__ import annotations

import asyncio
import logging
import math
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import Future

import grpc

from hierfl.errors import format_for_peer, sanitize_peer_message
from hierfl.link import frames
from hierfl.link import link_pb2 as pb
from hierfl.link.admission import AdmissionRefused, CallContext
from hierfl.link.child_state import EMPTY_REPLY, ChildEnrolmentState
from hierfl.link.listener import ParentListener, RpcHandlers
from hierfl.link.roster import ChildRecord
from hierfl.process.log_throttle import LogThrottle

log = logging.getLogger(__name__)

ENROL_METHOD = "/hierfl.link.v1.Enrolment/Enrol"

SummaryValidator = Callable[[str, bytes], str]
ChildProgressCallback = Callable[[str, bytes], None]


class EnrolmentServer:
    """The parent's end of enrolment: collects the children's data summaries. Thread-safe.

    It listens while the context is open. If the context ends with an error, the children get the
    reason. If the parent was interrupted, they connect again later.

    Args:
        listener: where the children connect.
        on_progress: called with (child, progress) before all nodes have enrolled.
        initial_reply: the reply to children that query the parent before they enrol; None: they
            wait for `set_initial_reply`.
        extra_methods: further gRPC methods to serve while the context is open.

    Attributes:
        listener: where the children connect.
        methods: the gRPC handlers of enrolment, which are also served during the run.
        is_new_run: whether no child can be in this run yet. A child that opens a stream has then
            missed the end of an earlier run, and gets a goodbye with that reason.
        run_not_begun_at: the last monotonic time at which the new run had certainly not begun. A
            child whose first stream came later may have enrolled in this run at another parent,
            and is asked to call again.
        statistics_due_at: for each child in the sum of masked statistics, when the wait for it
            ends, in seconds since 1970. Empty after the sum, and None before it.
    """

    def __init__(
        self,
        listener: ParentListener,
        on_progress: ChildProgressCallback = lambda child, progress: None,
        initial_reply: pb.EnrolReply | None = EMPTY_REPLY,
        extra_methods: RpcHandlers | None = None,
    ) -> None:
        self.listener = listener
        self.is_new_run = False
        self.run_not_begun_at = math.inf
        self.statistics_due_at: Mapping[str, float] | None = None
        self._extra_methods = extra_methods or {}
        self._goodbye: tuple[pb.Goodbye.Code, str] | None = None
        self.methods: RpcHandlers = {
            ENROL_METHOD: grpc.unary_unary_rpc_method_handler(self._handle_enrol)
        }
        self._admission = listener.admission
        self._initial_reply = initial_reply
        listener.awaits_parent = initial_reply is None
        self._on_progress = on_progress
        self._throttle = LogThrottle()
        self._changed = threading.Condition()
        self._roster = listener.roster
        for child in listener.roster:
            child.enrolment = ChildEnrolmentState()
        self._merged: tuple[bytes, SummaryValidator] | None = None

    def __enter__(self) -> EnrolmentServer:
        self.listener.open({**self.methods, **self._extra_methods}, self._choose_goodbye)
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is not None:
            self.dismiss_children(*frames.choose_goodbye(error))
        self.listener.close()

    # -- the parent ------------------------------------------------------------------------------

    def wait_until(self, ready: Callable[[Mapping[str, bytes]], bool], timeout: float) -> bool:
        """Wait until enough children have enrolled; return whether they have.

        Args:
            ready: gets the summaries by child, and returns whether they are enough.
            timeout: the longest wait, in seconds.
        """
        with self._changed:
            return self._changed.wait_for(lambda: ready(self.get_summaries()), timeout)

    def get_summaries(self) -> dict[str, bytes]:
        """Return the summaries of the children that wait for a reply."""
        return {child: request.facts for child, request in self.get_requests().items()}

    def get_requests(self) -> dict[str, pb.EnrolRequest]:
        """Return, by name, the requests of children that sent a data summary and await a reply."""
        with self._changed:
            return {
                name: state.request
                for name, state in self._iter_states()
                if state.request is not None
            }

    def request_masked_statistics(self, children: Collection[str], sum_request: pb.Sum) -> None:
        """Ask waiting children to resend their data statistics, masked for secure aggregation."""
        with self._changed:
            for child in children:
                self._roster[child].enrolment.answer(pb.EnrolReply(sum=sum_request))

    def set_initial_reply(self, reply: pb.EnrolReply) -> None:
        """Set the reply to children that query the parent before they enrol, now or later."""
        with self._changed:
            self._initial_reply = reply
            self.listener.awaits_parent = False
            for _, state in self._iter_states():
                state.end_report(reply)

    def get_connected_children(self) -> set[str]:
        """Return the children that have sent a data summary, or are reporting their progress."""
        with self._changed:
            return {name for name, state in self._iter_states() if state.reply or state.reporting}

    @property
    def dismissed_children(self) -> set[str]:
        """The children that `dismiss_children` has sent away so far."""
        return {name for name, state in self._iter_states() if state.is_dismissed}

    def get_refusals(self) -> dict[str, tuple[float, str]]:
        """Return when and why children were refused that have not enrolled since.

        The time is in seconds since 1970.
        """
        with self._changed:
            return {name: state.refused for name, state in self._iter_states() if state.refused}

    def refuse_child(self, child: str, summary: bytes, reason: str) -> None:
        """Refuse a child because of its data summary; the child may send another one."""
        log.warning("refused %s: %s", child, reason)
        with self._changed:
            state = self._roster[child].enrolment
            # The child may have enrolled again with other data while the old summary was checked.
            if state.request is not None and state.request.facts == summary:
                state.answer(_make_refusal(reason))
                state.refused = time.time(), sanitize_peer_message(reason)
                self._changed.notify_all()

    def publish_summary(self, merged: bytes, validate: SummaryValidator) -> None:
        """Send the merged summary to all waiting children, and at once to those that come later.

        Args:
            merged: the summary of all nodes' data.
            validate: called with (child, its summary); returns why the child is refused, or "".
        """
        with self._changed:
            self._merged = merged, validate
            for name, state in self._iter_states():
                if state.request is not None:
                    state.answer(self._make_reply(name, state.request.facts))
                state.end_report()

    def dismiss_children(self, code: pb.Goodbye.Code, reason: str) -> None:
        """End the calls of all waiting and later children with a `Goodbye` code and a reason."""
        with self._changed:
            self._goodbye = code, reason
            for _, state in self._iter_states():
                state.answer(_make_refusal(reason, code))
                state.end_report()

    @property
    def merged_summary(self) -> bytes:
        """The summary of all nodes' data; b"" before `publish_summary`."""
        return b"" if self._merged is None else self._merged[0]

    def _iter_states(self) -> Iterator[tuple[str, ChildEnrolmentState]]:
        return ((child.name, child.enrolment) for child in self._roster)

    # -- the children ----------------------------------------------------------------------------

    def _choose_goodbye(self, child: ChildRecord) -> tuple[pb.Goodbye.Code, str]:
        """Return the goodbye for a child that opens its stream now."""
        if self._goodbye is not None:
            child.enrolment.is_dismissed = True
            return self._goodbye
        is_too_early = child.enrolment.first_stream_at < self.run_not_begun_at
        if self.is_new_run and not self.merged_summary and is_too_early:
            reason = f"the run has ended without {child.name}, and the next run is starting"
            if child.refused is None:
                log.warning("%s is still in an earlier run, and must be started again", child.name)
            child.refuse("it is still in an earlier run")
            return pb.Goodbye.FAILED, f"{reason}: start {child.name} again to take part in it"
        return pb.Goodbye.BUSY, f"{child.name} must wait until all nodes have enrolled"

    async def _handle_enrol(self, data: bytes, context: CallContext) -> bytes:
        try:
            request = await self._admission.admit_call(pb.EnrolRequest, data, context)
        except AdmissionRefused as refusal:
            return _make_refusal(str(refusal), refusal.code).SerializeToString()
        hello = request.hello
        child = self._admission.register_call(hello, context.peer())
        reserve_s = 0.0
        try:
            reply = self._register_request(hello.name, request)
            if isinstance(reply, Future):
                for progress in request.progress:
                    self._on_progress(hello.name, progress)
                try:
                    reply = await asyncio.wrap_future(reply)
                finally:
                    # Also reached when gRPC cancels the call because the child has gone.
                    self._unregister_request(child, reply)
            if request.sits_out or reply.goodbye.code == pb.Goodbye.REFUSED:
                child.refuse(request.sits_out or reply.goodbye.reason)
            elif not reply.HasField("goodbye"):  # the child will open its stream next
                reserve_s = self._admission.get_name_reservation_s(hello.name)
        finally:
            child.leave(reserve_s)
        self._admission.meter.add_reply(hello.name, context.peer(), reply.ByteSize())
        return reply.SerializeToString()

    def _register_request(
        self, child: str, request: pb.EnrolRequest
    ) -> pb.EnrolReply | Future[pb.EnrolReply]:
        """Return the reply to a child, or a future that will have it."""
        summary = request.facts
        state = self._roster[child].enrolment
        with self._changed:
            if self._goodbye is not None:
                state.is_dismissed = True
                return _make_refusal(self._goodbye[1], self._goodbye[0])
            if self._admission.closed_reason:  # the parent's summary may be from an earlier run
                return _make_refusal(self._admission.closed_reason, pb.Goodbye.BUSY)
            if request.sits_out:
                state.refused = time.time(), sanitize_peer_message(request.sits_out)
                log.warning(
                    "%s sits out this run: %s", child, sanitize_peer_message(request.sits_out)
                )
                self._changed.notify_all()
                return pb.EnrolReply()
            if self._merged is not None:
                return self._make_reply(child, summary)
            if not summary:
                if not request.progress and self._initial_reply is not None:
                    return self._initial_reply
                state.end_report()
                state.reporting = Future()
                return state.reporting
            # If the child has restarted, its previous call may still be open.
            state.answer(_make_refusal(f"{child} has enrolled again", pb.Goodbye.BUSY))
            log.info("%s has enrolled", child)
            state.request = request
            state.reply = Future()
            state.refused = None
            self._changed.notify_all()
            return state.reply

    def _unregister_request(self, child: ChildRecord, reply: object) -> None:
        """Forget a request that got its reply, or whose connection is lost."""
        state = child.enrolment
        with self._changed:
            # Compared by identity: a newer call of the child may have replaced this one.
            if state.reply is reply:
                log.info("%s disconnected before it got a reply", child.name)
                state.request = state.reply = None
                self._changed.notify_all()
            if state.reporting is reply:
                state.reporting = None

    def _make_reply(self, child: str, summary: bytes) -> pb.EnrolReply:
        assert self._merged is not None
        merged, validate = self._merged
        if summary and (reason := validate(child, summary)):
            self._throttle.log(log.warning, child, f"refused {child}: {reason}")
            return _make_refusal(reason)
        return pb.EnrolReply(facts=merged)


def _make_refusal(reason: str, code: pb.Goodbye.Code = pb.Goodbye.REFUSED) -> pb.EnrolReply:
    return pb.EnrolReply(goodbye=pb.Goodbye(code=code, reason=format_for_peer(reason)))
