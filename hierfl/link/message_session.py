"""The hook with which a layer above the link accompanies a child's work on a Flower message.

To the link, a message is one request and one reply. An app may also want to exchange frames with
its parent in between. A client therefore opens a session for each message, and offers it the frames
that arrive meanwhile. The base class `MessageSession` takes none of these frames;
`hierfl.flower.link.voting_client` has a subclass for the votes of an app's optimizers.
"""

from __future__ import annotations

from flwr.app import Message

from hierfl.link import link_pb2 as pb
from hierfl.link.frames import WireFrame
from hierfl.link.responder import RequestResponder


class MessageSession:
    """A child's work on one Flower message, from its arrival to its reply."""

    @property
    def blocked_s(self) -> float:
        """The seconds for which the app has waited for its parent, which do not count as work."""
        return 0.0

    def answer_message(
        self, responder: RequestResponder, request: Message, frame: WireFrame
    ) -> WireFrame | None:
        """In the thread that serves, return the app's reply; None if the app gave the message up.

        Args:
            responder: calls the app.
            request: the message.
            frame: the frame in which the message has arrived.
        """
        return responder.answer_message(request)

    def take_frame(self, frame: pb.Frame) -> bool:
        """In the event loop, return whether the session consumes a frame of the parent.

        Raises:
            LinkError: if the frame is meant for the session, but violates the protocol.
        """
        return False

    def interrupt(self) -> None:
        """In the event loop, end the app's wait for the parent, since no frame will follow."""
