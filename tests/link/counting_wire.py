"""A TCP relay that counts the bytes in both directions, and can hold back one direction."""

import socket
import threading
from contextlib import suppress

from tests.link.raw import Wire


class CountingWire(Wire):
    """Has, for "up" (from who dials) and "down", the `counts` and whether the way `is_open`."""

    def __init__(self, target):
        self.counts = {"up": 0, "down": 0}
        self.is_open = {way: threading.Event() for way in self.counts}
        self.open()
        super().__init__(target)

    def open(self):
        for event in self.is_open.values():
            event.set()

    def cut_near_end(self):
        """Break the connections so that only who has dialled notices; what is held is lost."""
        self.vanish()
        for end in self._open[::2]:
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def _pump(self, source, sink, heard):
        way = "up" if heard is self.heard else "down"
        with suppress(OSError):
            while data := source.recv(1 << 16):
                with self._lock:
                    self.counts[way] += len(data)
                self.is_open[way].wait()
                if source not in self._silent:
                    sink.sendall(data)
            if source not in self._silent:
                sink.shutdown(socket.SHUT_WR)

    def __exit__(self, *error):
        self.open()
        ends = [*self._open]
        super().__exit__(*error)
        for end in ends:
            end.close()
