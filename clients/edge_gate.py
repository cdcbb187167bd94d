"""Guards a device that is connected to several edges, so that it follows only one of them."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager

from flwr.app import Context, Message
from flwr.clientapp import ClientApp

from hierfl.clients.device import TrainingDevice
from hierfl.link import link_pb2 as pb
from hierfl.link.responder import VoteHandler
from hierfl.protocol.messages import (
    AbsenceReply,
    AdaptRequest,
    AdaptStatus,
    Base,
    Redo,
    SumPart,
    SumRequest,
    from_record_dict,
    make_reply,
    parse_round,
)
from hierfl.protocol.placement import DevicePlacement
from hierfl.rounds.follower import NO_LOCK


class EdgeGate:
    """Passes one edge's requests to a device, as long as the device is placed at that edge.

    An edge that was stopped or cut off may still be in an old round. Its requests are declined.

    Args:
        device: the device.
        edge: the name of the edge.
        vote: answers the device's step requests.
        compute_lock: a lock that is held while the device answers a Flower message.

    Attributes:
        app: replies to the edge's Flower messages.
        on_placed: called with the device's edge whenever that may have changed.
    """

    def __init__(
        self,
        device: TrainingDevice,
        edge: str,
        vote: VoteHandler,
        compute_lock: AbstractContextManager[object] = NO_LOCK,
    ) -> None:
        self._device = device
        self._edge = edge
        self._vote = vote
        self._compute_lock = compute_lock
        self._is_other_run = False
        self.on_placed: Callable[[str], None] = lambda edge: None
        self.app = ClientApp()
        self.app.train("base")(self._answer_base)
        self.app.train("redo")(self._answer_redo)
        self.app.train("sum")(self._answer_sum)
        self.app.train("adapt")(self._answer_adaptation)

    def handle_welcome(self, welcome: pb.Welcome) -> None:
        """Join the edge's run, unless the device is in another run already."""
        device = self._device
        self._is_other_run = device.run_id not in ("", welcome.run)
        if not self._is_other_run:
            with self._compute_lock:
                device.join_run(welcome.run)
            self.on_placed(device.edge)

    def vote(self, request: pb.StepRequest) -> pb.Ballot | pb.OutOfSync:
        """Return the device's ballot, or `OutOfSync` if the device does not follow this edge."""
        return self._vote(request) if self._is_followed else pb.OutOfSync()

    @property
    def _is_followed(self) -> bool:
        return self._device.edge == self._edge and not self._is_other_run

    def _answer_base(self, message: Message, context: Context) -> Message:
        device = self._device
        base = from_record_dict(Base, message.content)
        placement = DevicePlacement.from_text(base.placement)
        with self._compute_lock:
            # Only a newer placement moves the device here, so that an edge that is still in an old
            # round cannot take the device back.
            location = device.location
            is_newer = placement.serial > location.placement.serial and not self._is_other_run
            if location.find_edge(placement) != self._edge or not (self._is_followed or is_newer):
                return self._decline(message)
            reply = device.apply_base(parse_round(message), base)
        self.on_placed(device.edge)
        return make_reply(message, reply)

    def _answer_redo(self, message: Message, context: Context) -> Message:
        redo = from_record_dict(Redo, message.content)
        with self._compute_lock:
            if not self._is_followed:
                return self._decline(message)
            return make_reply(message, self._device.redo_round(parse_round(message), redo))

    def _answer_sum(self, message: Message, context: Context) -> Message:
        request = from_record_dict(SumRequest, message.content)
        with self._compute_lock:
            if not self._is_followed:
                return make_reply(message, SumPart())
            part = self._device.masked_sums.answer(parse_round(message), request)
        return make_reply(message, part)

    def _answer_adaptation(self, message: Message, context: Context) -> Message:
        if not self._is_followed:  # the device counts at one edge only
            return make_reply(message, AdaptStatus())
        request = from_record_dict(AdaptRequest, message.content)
        return make_reply(message, self._device.answer_adaptation(request))

    def _decline(self, message: Message) -> Message:
        reason = "it is in another run" if self._is_other_run else f"it is at {self._device.edge}"
        return make_reply(message, AbsenceReply(reason))
