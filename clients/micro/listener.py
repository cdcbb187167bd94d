"""Admits boards at a gateway's address and serial ports, and watches their connections."""

from __future__ import annotations

import hmac
import logging
import socket
import ssl
import threading
import time
from collections import Counter
from contextlib import closing, suppress

from pydantic import BaseModel, Field, ValidationError

from hierfl.clients.micro.connection import (
    BoardConnection,
    BoardLost,
    SerialConnection,
    SerialPort,
    TcpConnection,
)
from hierfl.clients.micro.frames import REVISION, MessageKind
from hierfl.config import Config
from hierfl.config.addresses import split_address
from hierfl.config.nodes import Gateway
from hierfl.errors import LinkError
from hierfl.link.admission import REFUSAL_DELAY_S, quote_peer_name
from hierfl.link.bind import wait_for_address
from hierfl.process.log_throttle import LogThrottle
from hierfl.tls.identity import CA_FILE_STEM
from hierfl.tls.policy import load_revocation_list

log = logging.getLogger(__name__)

MAX_UNADMITTED = 64
MAX_UNADMITTED_PER_HOST = 16
"""The maximum number of connections that are not admitted yet: in all, and from one host."""

MIN_REPLY_TIMEOUT_S = 30.0
"""The least time for a handshake or a greeting; a microcontroller needs seconds for TLS."""

SERIAL_RETRY_S = 1.0
"""Seconds after which a serial port is opened or greeted again."""

GREETING = bytes([REVISION])
"""The body of a `HELLO`."""


def compute_silence_limit_s(config: Config) -> float:
    """Return the seconds after which a board or its gateway takes a silent peer for lost."""
    return max(MIN_REPLY_TIMEOUT_S, 3 * config.quorum.heartbeat)


class BoardHello(BaseModel):
    """A board's reply to `HELLO`.

    Attributes:
        name: the board's name in the topology.
        federation: the name of the board's federation.
        token: the secret of `hierfl run`; "" if the board was started otherwise.
        model: the CRC-32 of the weights of the board's stored model; None if the board has no
            model.
        revision: the revision of the board's messages; 0 if the board names none.
    """

    name: str
    federation: str
    token: str = ""
    model: int | None = None
    revision: int = Field(0, ge=0, le=255)


def _check_revision(connection: BoardConnection, hello: BoardHello) -> None:
    """Refuse a board whose messages have another revision, and raise BoardLost.

    Both sides learn which of them to upgrade. The board's text has at most 32 bytes, so that its
    frame is a single line on a serial port: a board of another revision may not join several.
    """
    if hello.revision == REVISION:
        return
    name = quote_peer_name(hello.name)
    if hello.revision < REVISION:
        connection.refuse("upgrade this board: hierfl micro")
        raise BoardLost(
            f"the client of {name} is too old for this gateway. Upgrade the board: write its "
            "folder again with `hierfl micro`, and copy the folder to the board."
        )
    connection.refuse("upgrade hierfl at the gateway")
    raise BoardLost(
        f"the client of {name} is too new for this gateway. Upgrade hierfl on this machine, or "
        "write the board's folder again with this machine's `hierfl micro`."
    )


class BoardSlot:
    """Holds the latest connection of one board. Thread-safe."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._latest: tuple[BoardConnection, BoardHello] | None = None

    def put(self, connection: BoardConnection, hello: BoardHello) -> None:
        """Store a new connection and end the old one, which stays open after a loss of Wi-Fi."""
        with self._changed:
            if self._latest is not None:
                self._latest[0].end()
            self._latest = connection, hello
            self._changed.notify_all()

    def has_board(self) -> bool:
        """Return whether the board is connected."""
        with self._changed:
            return self._latest is not None and not self._latest[0].ended.is_set()

    def wait_for_board(self) -> tuple[BoardConnection, BoardHello]:
        """Return the board's connection and greeting as soon as it is connected."""
        with self._changed:
            while self._latest is None or self._latest[0].ended.is_set():
                self._changed.wait()
            return self._latest


class BoardListener:
    """Puts the connection of each admitted board into its slot; each connection has a thread.

    Args:
        config: the configuration.
        edge: the name of the edge, whose certificate the gateway shows.
        gateway: the edge's section `gateway`.
        token: the secret of `hierfl run`, whose boards all use TCP; "": there is none.

    Attributes:
        slots: the slot of each board, by name.
    """

    def __init__(self, config: Config, edge: str, gateway: Gateway, token: str = "") -> None:
        self.slots = {name: BoardSlot() for name in gateway.devices}
        self._config = config
        self._edge = edge
        self._address = gateway.address
        self._ports = {} if token else gateway.serial
        self._token = token
        self._revoked = load_revocation_list(config)
        self._timeout = compute_silence_limit_s(config)
        self._server: socket.socket | None = None
        self._is_closed = False
        self._unadmitted: Counter[str] = Counter()
        self._unadmitted_lock = threading.Lock()
        self._refusals = LogThrottle()

    def open(self) -> None:
        """Start to listen, unless all boards are at serial ports, and to watch these ports.

        Raises:
            LinkError: if the address cannot be bound.
        """
        if self._ports.keys() != self.slots.keys():
            wait_for_address(self._address)
            host, port = split_address(self._address)
            try:
                family, *_, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
                self._server = socket.create_server(address, family=family)
            except OSError as error:
                raise LinkError(f"cannot listen at {self._address}: {error.strerror}") from None
            threading.Thread(target=self._accept, args=[self._server], daemon=True).start()
            log.info("the gateway of %s listens at %s", self._edge, self._address)
        for name, path in self._ports.items():
            threading.Thread(target=self._watch_port, args=[name, path], daemon=True).start()

    def close(self) -> None:
        """Admit no more boards; those that are connected stay."""
        self._is_closed = True
        if self._server is not None:
            with suppress(OSError):
                self._server.shutdown(socket.SHUT_RDWR)  # ends the wait in `accept`
            self._server.close()

    def _accept(self, server: socket.socket) -> None:
        while not self._is_closed:
            try:
                connected, (host, *_) = server.accept()
            except OSError:  # such as too many open files
                time.sleep(REFUSAL_DELAY_S)
                continue
            with self._unadmitted_lock:
                is_full = self._unadmitted.total() >= MAX_UNADMITTED
                if is_full or self._unadmitted[host] >= MAX_UNADMITTED_PER_HOST:
                    connected.close()
                    continue
                self._unadmitted[host] += 1
            threading.Thread(target=self._serve_socket, args=[connected, host], daemon=True).start()

    def _serve_socket(self, connected: socket.socket, host: str) -> None:
        connection: BoardConnection | None = None
        hello = None
        try:
            connected.settimeout(self._timeout)
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if self._config.security.certs is not None:
                connected = self._make_tls_context().wrap_socket(connected, server_side=True)
            connection = TcpConnection(connected)
            hello = self._greet(connection)
            self._admit(connection, hello, self._find_tcp_problem(hello, connected))
        except (OSError, LinkError, BoardLost) as error:
            hello = None
            self._refusals.log(log.warning, host, f"refused a board at {host}: {error}")
            time.sleep(REFUSAL_DELAY_S)
        finally:
            with self._unadmitted_lock:
                self._unadmitted -= Counter([host])
        with closing(connection or connected):
            if connection is not None and hello is not None:
                log.info("%s is connected from %s", hello.name, host)
                self._keep_alive(connection)

    def _make_tls_context(self) -> ssl.SSLContext:
        """Read the certificates for each connection, since a gateway outlives their renewal."""
        certs = self._config.security.certs
        assert certs is not None
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(certs / f"{CA_FILE_STEM}.crt")
        context.load_cert_chain(certs / f"{self._edge}.crt", certs / f"{self._edge}.key")
        return context

    def _find_tcp_problem(self, hello: BoardHello, connected: socket.socket) -> str:
        """Return why a board may not use a socket; "" if it may."""
        name = quote_peer_name(hello.name)
        if isinstance(connected, ssl.SSLSocket):
            certificate: dict = connected.getpeercert() or {}  # type: ignore[type-arg]
            fields = (field for part in certificate["subject"] for field in part)
            if [value for key, value in fields if key == "commonName"] != [hello.name]:
                return f"its name is {name}, but its certificate is for another node"
            serial = int(certificate["serialNumber"], 16)
            if self._revoked is not None and self._revoked.is_revoked(hello.name, serial):
                return f"the certificate of {name} is revoked"
        if not hmac.compare_digest(hello.token.encode(), self._token.encode()):
            return f"{name} does not have the token of this run"
        if hello.name in self._ports:
            return f"{name} belongs at a serial port"
        return ""

    def _watch_port(self, name: str, path: str) -> None:
        while not self._is_closed:
            try:
                with closing(SerialPort(path)) as port:
                    while not (port.is_gone or self._is_closed):
                        self._serve_port(name, path, port)
            except OSError as error:
                self._wait_for_port(name, path, error)

    def _serve_port(self, name: str, path: str, port: SerialPort) -> None:
        try:
            with closing(SerialConnection(port)) as connection:
                hello = self._greet_at_port(connection)
                other = f"its name is {quote_peer_name(hello.name)}, not {name}"
                self._admit(connection, hello, "" if hello.name == name else other)
                log.info("%s is connected at %s", name, path)
                self._keep_alive(connection)
        except BoardLost as error:
            self._wait_for_port(name, path, error)

    def _wait_for_port(self, name: str, path: str, error: BaseException) -> None:
        self._refusals.log(log.warning, path, f"waiting for {name} at {path}: {error}")
        time.sleep(SERIAL_RETRY_S)

    def _greet(self, connection: BoardConnection) -> BoardHello:
        """Return a board's greeting, and expect signs of life from the board from now on."""
        try:
            reply = connection.request(MessageKind.HELLO, GREETING, self._timeout)
            hello = BoardHello.model_validate_json(reply)
        except ValidationError:
            raise BoardLost("it sent a malformed greeting") from None
        connection.silence_limit_s = self._timeout
        return hello

    def _greet_at_port(self, connection: SerialConnection) -> BoardHello:
        """Greet twice: the second reply shows that the board has read all repeats of the first."""
        self._greet(connection)
        return self._greet(connection)

    def _admit(self, connection: BoardConnection, hello: BoardHello, problem: str) -> None:
        """Put a connection into its slot; if there is a problem, refuse it and raise BoardLost."""
        _check_revision(connection, hello)
        if not problem and hello.federation != self._config.name:
            problem = f"it belongs to another federation: {quote_peer_name(hello.federation)}"
        if not problem and hello.name not in self.slots:
            problem = f"this gateway has no board with the name {quote_peer_name(hello.name)}"
        if problem:
            connection.refuse(problem)
            raise BoardLost(problem)
        self.slots[hello.name].put(connection, hello)

    def _keep_alive(self, connection: BoardConnection) -> None:
        """Greet a board again and again, so that each side notices if the other is gone."""
        with suppress(BoardLost):
            while not connection.ended.wait(self._config.quorum.heartbeat):
                connection.request(MessageKind.HELLO, GREETING, self._timeout)
