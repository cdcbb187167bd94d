"""Replaces a device of the toy federation with one whose answers a test changes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from flwr.app import Context, Message, RecordDict
from flwr.clientapp import ClientApp

from hierfl.link import link_pb2 as pb
from hierfl.link.responder import RequestResponder
from hierfl.protocol.messages import Base, BaseAck, from_record_dict, make_reply, parse_round
from tests.federation.toy import Toy

Twist = Callable[[int, Any], Any]
"""Makes what a device answers of the round and of the honest answer."""


def other_device(federation: Toy, twist: Twist) -> list[Any]:
    """Put another program in the place of east-1; return where what it was asked is noted."""
    children = federation.grids["east"].children
    honest = federation.devices["east-1"]
    app = ClientApp()
    asked: list[Base | pb.StepRequest] = []

    @app.train("base")
    def base(message: Message, context: Context) -> Message:
        content = from_record_dict(Base, message.content)
        asked.append(content)
        return make_reply(
            message, twist(parse_round(message), honest.apply_base(parse_round(message), content))
        )

    def vote(request: pb.StepRequest) -> Any:
        asked.append(request)
        return twist(request.round, honest.vote(request))

    children["east-1"] = RequestResponder(app, Context(1, 0, {}, RecordDict(), {}), vote)
    return asked


def changed(said: Any, **fields: Any) -> Any:
    """Return an answer with some fields changed; a ballot's or an acknowledgement's."""
    if isinstance(said, pb.Ballot):
        other = pb.Ballot()
        other.CopyFrom(said)
        for name, value in fields.items():
            setattr(other, name, value)
        return other
    return replace(said, **fields)


def of_acks(twist: Twist) -> Twist:
    return lambda round_, said: twist(round_, said) if isinstance(said, BaseAck) else said
