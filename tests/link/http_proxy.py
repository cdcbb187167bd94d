"""An HTTP proxy on this machine, to see whether a connection goes through it."""

from __future__ import annotations

import socket

from tests.link.raw import Wire


class Proxy(Wire):
    """An HTTP proxy that connects to one target, whatever it is asked for.

    Attributes:
        asked: the first line of the last request.
        headers: its other lines.
    """

    asked = ""

    def _connect(self, near: socket.socket) -> socket.socket:
        head = b""
        while not head.endswith(b"\r\n\r\n"):
            if not (byte := near.recv(1)):
                raise ConnectionError("the client has left before the end of its request")
            head += byte
        self.asked, *self.headers = head.decode().splitlines()
        near.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
        return super()._connect(near)
