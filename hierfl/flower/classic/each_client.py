"""An edge's links to an unchanged Flower server, which sees each client below it as itself."""

from __future__ import annotations

import logging
import math
import time
from dataclasses import dataclass
from functools import partial

import grpc
from flwr.app import Message
from flwr.serverapp import Grid

from hierfl.errors import LinkError, ParentUnreachable, PayloadError
from hierfl.flower.classic import records
from hierfl.flower.classic.dispatcher import MessageDispatcher
from hierfl.flower.classic.instructions import InstructionReader
from hierfl.flower.classic.join_call import JoinCall
from hierfl.flower.classic.server_watch import LEFT_RESULT, STAY_HINT, ServerWatch
from hierfl.flower.classic.statuses import format_dismissal, read_call_status
from hierfl.flower.wire import get_error_reason
from hierfl.link.connector import ParentConnector
from hierfl.link.loop import LinkLoop
from hierfl.link.network_meter import DOWN, UP
from hierfl.process.log_throttle import LogThrottle

log = logging.getLogger(__name__)

CLIENT_POLL_S = 0.05

END_POLL_S = 0.2

GATHER_S = 0.02
"""The most seconds for which an instruction waits to share a bundle with other instructions."""

DISMISSAL_DELAY_S = 1.0
"""Seconds by which a client's connection outlasts its call.

If the whole run ends meanwhile, a client that connects again at once does not meet the old run.
"""

REJOIN_DELAY_S = 5.0
"""Seconds after which a client that a failed call has not ended joins again, once it has replied.

Such a client is an edge with rounds of its own.
"""


@dataclass
class _Client:
    """A client for which the edge has joined the server.

    Attributes:
        call: the client's call at the server; None once the call has ended.
        request: the message that has no reply yet.
        is_leaving: whether the edge is ending the call.
        rejoin_at: when the client may get another call, by `time.monotonic`.
        dismiss_at: when the client's connection to this edge is to be ended.
        error: the reason that the client gets with its dismissal; "" if the client's run is done.
    """

    call: JoinCall | None
    request: Message | None = None
    is_leaving: bool = False
    rejoin_at: float = math.inf
    dismiss_at: float = math.inf
    error: str = ""


class EachClientUplink:
    """Keeps one call to the server for each client; a call ends with its client, and vice versa.

    Args:
        connector: the server's address, its TLS, and the patience.
        dispatcher: the dispatcher of the edge's `OpenGrid`.
        sender: the edge's `OpenGrid`, or a compressing grid around it.
        loop: the process's event loop for links.
        min_clients: the clients that must be connected before the first joins.
    """

    def __init__(
        self,
        connector: ParentConnector,
        dispatcher: MessageDispatcher,
        sender: Grid,
        loop: LinkLoop,
        min_clients: int = 1,
    ) -> None:
        self._connector = connector
        self._server = ServerWatch(connector)
        self._dispatcher = dispatcher
        self._grid = dispatcher.grid
        self._sender = sender
        self._loop = loop
        self._min_clients = min_clients
        self._reader = InstructionReader()
        self._clients: dict[int, _Client] = {}
        self._unsent: list[Message] = []
        self._send_at = math.inf
        self._is_ending = False  # the server's last instruction has sent a client away for good
        self._last_error = ""  # of a call that has ended since the server was last seen
        self._throttle = LogThrottle()

    def serve(self) -> None:
        """Relay until the server ends the run; raise LinkError if it is gone or unfit."""
        log.info("this edge joins the server at %s once for each client", self._connector.address)
        if self._min_clients > 1:
            log.info("the server is joined once this edge has %d client(s)", self._min_clients)
        link = self._dispatcher.link
        try:
            while self._has_calls() or self._is_run_open():
                self._update_clients()
                link.wait_for_event(min(link.now() + CLIENT_POLL_S, self._send_at))
                self._send_instructions()
                self._return_results()
        finally:
            for client in self._clients.values():
                if client.call is not None:
                    client.call.cancel()

    def _has_calls(self) -> bool:
        return any(client.call for client in self._clients.values())

    def _is_run_open(self) -> bool:
        """Find out without a call whether the run goes on; raise if the server has failed."""
        if self._is_ending:  # a server may also send its clients away, and wait for others
            if self._server.probe():
                return False
            time.sleep(END_POLL_S)
            return True
        if self._last_error and self._server.probe():
            problem = f"the server at {self._connector.address} is gone: {self._last_error}"
            raise ParentUnreachable(problem, STAY_HINT)
        self._last_error = ""
        self._server.check_now_and_then()
        return True

    def _update_clients(self) -> None:
        connected = self._grid.find_connected_devices()
        now = time.monotonic()
        for node_id, client in list(self._clients.items()):
            if now > client.dismiss_at:
                client.dismiss_at = math.inf
                self._dispatcher.dismiss(node_id, client.error)
            if client.request is not None:
                continue  # its reply may be on the way, although it has left
            if client.call is None:
                if node_id not in connected or now > client.rejoin_at:
                    del self._clients[node_id]
            elif node_id not in connected and not client.is_leaving:
                client.is_leaving = True
                client.rejoin_at = now
                client.call.finish()
        if len(connected) >= self._min_clients:
            self._min_clients = 0
            for node_id in connected:
                if node_id not in self._clients:
                    self._join_server(node_id)

    def _join_server(self, node_id: int) -> None:
        if not (self._has_calls() or self._is_ending):
            self._server.wait()  # it may have been restarted while it had no client
        post = self._dispatcher.link.requests.inbox.call
        on_instruction = partial(post, self._read_instruction, node_id)
        on_end = partial(post, self._handle_end, node_id)
        call = JoinCall(self._connector, self._loop, on_instruction, on_end)
        self._clients[node_id] = _Client(call)

    def _read_instruction(self, node_id: int, data: bytes) -> None:
        self._count_message(node_id, DOWN, data)
        client = self._clients[node_id]
        assert client.call is not None  # its end is the last event of a call
        is_idle = not any(peer.call and peer.request for peer in self._clients.values())
        try:
            instruction = self._reader.read(data, node_id, is_idle=is_idle)
        except (LinkError, PayloadError) as error:
            raise LinkError(f"the server at {self._connector.address} sent {error}") from None
        now = time.monotonic()
        if isinstance(instruction, Message):
            self._is_ending = False
            if not client.is_leaving:
                client.request = instruction
                self._unsent.append(instruction)
                self._send_at = min(self._send_at, now + GATHER_S)
            return
        client.is_leaving = True
        client.call.write(LEFT_RESULT)
        client.call.finish()
        self._is_ending = instruction.return_after_s <= 0
        if self._is_ending:
            client.dismiss_at = now + DISMISSAL_DELAY_S
        else:
            client.rejoin_at = now + instruction.return_after_s

    def _count_message(self, node_id: int, way: int, message: bytes) -> None:
        self._connector.stream_bytes.add_message(way, len(message))
        self._dispatcher.observer.note_plain_message(node_id, way, len(message))

    def _send_instructions(self) -> None:
        are_all_asked = all(client.request for client in self._clients.values())
        if self._unsent and (are_all_asked or time.monotonic() >= self._send_at):
            self._sender.push_messages(self._unsent)
            self._unsent = []
            self._send_at = math.inf

    def _return_results(self) -> None:
        requests = [client.request for client in self._clients.values() if client.request]
        for reply in self._sender.pull_messages(
            [request.metadata.message_id for request in requests]
        ):
            node_id = reply.metadata.src_node_id
            client = self._clients[node_id]
            client.request = None
            if client.call is None:
                continue
            if (result := self._encode_result(reply)) is not None:
                self._count_message(node_id, UP, result)
                client.call.write(result)
            else:
                client.is_leaving = True
                client.rejoin_at = time.monotonic()
                client.call.cancel()

    def _encode_result(self, reply: Message) -> bytes | None:
        """Return the result for the server; None if the client has gone without one."""
        kind = reply.metadata.message_type
        node_id = reply.metadata.src_node_id
        if reply.has_error():
            reason = get_error_reason(reply)
        else:
            try:
                return records.encode_result(kind, reply.content)
            except (PayloadError, AttributeError, KeyError, TypeError, ValueError) as error:
                reason = f"its reply is no result of Flower's classic protocol: {error}"
        log.warning("client-%d failed: %s", node_id, reason)
        is_connected = node_id in self._grid.find_connected_devices()
        return records.encode_failure(kind, reason) if is_connected else None

    def _handle_end(self, node_id: int, error: grpc.RpcError | None) -> None:
        client = self._clients[node_id]
        client.call = None
        if client.is_leaving:
            return
        self._last_error = self._server.explain_end(error)
        status = read_call_status(error)
        client.error = format_dismissal(status, self._last_error)
        # The end of the run must not overtake a status that is meant for this client alone.
        is_own = status in (grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.RESOURCE_EXHAUSTED)
        client.dismiss_at = time.monotonic() + (0.0 if is_own else DISMISSAL_DELAY_S)
        client.rejoin_at = client.dismiss_at + REJOIN_DELAY_S
        self._throttle.log(log.warning, "server", f"client-{node_id} is dropped: {client.error}")
