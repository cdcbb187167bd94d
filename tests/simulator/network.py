"""A simulated network: ordered, delayed connections between processes, which can be cut."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from typing import Any

from tests.simulator.scheduler import Process, Scheduler

CONNECT_TIMEOUT_S = 20.0
"""gRPC's limit for a connection that gets no answer."""

RESET = object()
"""What an end receives when its connection is refused, closed by the peer, or has timed out."""


class Endpoint:
    """One end of a connection, whose function `receive` gets the peer's packets."""

    def __init__(
        self, network: Network, process: Process, receive: Callable[[Any], None], options: dict
    ) -> None:
        self._ping_interval_s = options["grpc.keepalive_time_ms"] / 1000
        self._ping_timeout_s = options["grpc.keepalive_timeout_ms"] / 1000
        self.process = process
        self.receive = receive
        self.peer: Endpoint | None = None
        self.is_open = True
        self._network = network
        self._unsent = deque[Any]()
        self._is_sending = False
        self._silent_since: float | None = None
        network.endpoints[self] = None

    def send(self, packet: Any) -> None:
        """Send a packet; it is held back while the way to the peer is cut."""
        if self.is_open:
            self._unsent.append(packet)
            self._transmit()

    def close(self) -> None:
        """Receive nothing more; the peer gets `RESET` after all earlier packets."""
        self.send(RESET)
        self.is_open = False

    def reset(self) -> None:
        """Break the connection at this end."""
        if self.is_open:
            self._unsent.clear()
            self.close()
            self.receive(RESET)

    def check_path(self) -> None:
        """Send what was held back, and start or stop the timeout of the keepalive."""
        if self.peer is None:
            return
        self._transmit()
        scheduler = self._network.scheduler
        if self._network.can_talk(self.process.name, self.peer.process.name):
            self._silent_since = None
        elif self._silent_since is None:
            self._silent_since = scheduler.now
            seconds = self._ping_timeout_s + scheduler.random.uniform(0, self._ping_interval_s)
            scheduler.call_later(seconds, self._time_out, scheduler.now)

    def _time_out(self, since: float) -> None:
        if self._silent_since == since:
            self.reset()

    def _transmit(self) -> None:
        if self.peer is not None and self._unsent and not self._is_sending:
            self._is_sending = True
            delay = self._network.draw_delay()
            self._network.scheduler.call_later(delay, self._deliver, len(self._unsent))

    def _deliver(self, count: int) -> None:
        self._is_sending = False
        if self._network.is_cut(self.process.name, self.peer.process.name):
            return
        for _ in range(min(count, len(self._unsent))):
            packet = self._unsent.popleft()
            if packet is RESET:
                self._network.endpoints.pop(self, None)
                self.peer.reset()
            elif self.peer.is_open:
                self.peer.receive(packet)
        self._transmit()


class Network:
    """Connects the nodes.

    Args:
        scheduler: the clock.
        hosts: the name of the node at each address.
        delay_s: the longest time that a packet takes.

    Attributes:
        listeners: by address, returns the server's end of a new connection from a node.
        cuts: how many faults drop the packets from one node to another.
        silent: how many faults keep a node from answering at all.
        firewalled: the nodes that drop attempts to connect, instead of refusing them.
    """

    def __init__(self, scheduler: Scheduler, hosts: dict[str, str], delay_s: float) -> None:
        self.scheduler = scheduler
        self.listeners: dict[str, Callable[[str], Endpoint]] = {}
        self.endpoints: dict[Endpoint, None] = {}
        self.cuts = Counter[tuple[str, str]]()
        self.silent = Counter[str]()
        self.firewalled = set[str]()
        self._hosts = hosts
        self._delay_s = delay_s

    def draw_delay(self) -> float:
        """Return the seconds that the next packet takes."""
        return self._delay_s * self.scheduler.random.uniform(0.3, 1)

    def is_cut(self, sender: str, receiver: str) -> bool:
        """Return whether packets in this direction are dropped."""
        silent = self.silent.get
        return bool(self.cuts.get((sender, receiver)) or silent(sender) or silent(receiver))

    def can_talk(self, first_node: str, second_node: str) -> bool:
        """Return whether packets pass in both directions."""
        return not (self.is_cut(first_node, second_node) or self.is_cut(second_node, first_node))

    def apply_changes(self) -> None:
        """Let all connections notice a change of `cuts` or `silent`."""
        for endpoint in [*self.endpoints]:
            endpoint.check_path()

    def close_sockets(self, process: Process) -> None:
        """Close the connections and the port of a process that has ended."""
        for endpoint in [*self.endpoints]:
            if endpoint.process is process:
                endpoint.close()
        for address, host in self._hosts.items():
            if host == process.name:
                self.listeners.pop(address, None)

    def connect(self, address: str, receive: Callable[[Any], None], options: dict) -> Endpoint:
        """Open a connection from the running process."""
        client = Endpoint(self, self.scheduler.process, receive, options)
        limit = self.scheduler.now + CONNECT_TIMEOUT_S
        self.scheduler.call_later(self.draw_delay(), self._shake_hands, client, address, limit)
        return client

    def _shake_hands(self, client: Endpoint, address: str, limit: float) -> None:
        host = self._hosts[address]
        is_answered = self.can_talk(client.process.name, host) and host not in self.firewalled
        if client.is_open and not is_answered and self.scheduler.now < limit:
            self.scheduler.call_later(2.0, self._shake_hands, client, address, limit)
        elif client.is_open and is_answered and address in self.listeners:
            client.peer = self.listeners[address](client.process.name)
            client.peer.peer = client
            client.check_path()
        else:
            client.reset()
            del self.endpoints[client]
