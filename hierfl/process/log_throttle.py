"""Limits the lines in a log: about unknown or faulty peers, about a node that waits, Flower's."""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable

WINDOW_S = 60.0
MAX_PER_PEER, MAX_TOTAL = 10, 100
"""Lines in a window."""


class LogThrottle:
    """Decides whether a line about a peer is logged; remembers only peers that were logged."""

    def __init__(self) -> None:
        self._ends = 0.0
        self._lines: Counter[str] = Counter()
        self._left_out = 0

    def log(self, level: Callable[[str], None], peer: str, text: str) -> None:
        """Pass the result of `line`, if there is one, to a method of a logger."""
        if line := self.line(peer, text):
            level(line)

    def line(self, peer: str, text: str) -> str | None:
        """Return the line to log, or None.

        The first line of a window has the number of lines that were left out in the last one.

        Args:
            peer: its name, or its address in gRPC's format; the port is ignored.
            text: the line.
        """
        now, peer = time.monotonic(), peer.rpartition(":")[0] or peer
        left_out = 0
        if now >= self._ends:
            self._ends = now + WINDOW_S
            self._lines.clear()
            left_out, self._left_out = self._left_out, 0
        if self._lines.total() >= MAX_TOTAL or self._lines[peer] >= MAX_PER_PEER:
            self._left_out += 1
            return None
        self._lines[peer] += 1
        return f"{text} ({left_out} more lines like this were left out)" if left_out else text


INTERVAL_S, LONGEST_S = 10.0, 600.0
"""Seconds until the same line is said again; each pause is twice as long, up to the longest."""


class NewLines:
    """Passes on a line if it differs from the last one, and again after pauses that grow.

    Args:
        say: receives the lines, for example the method of a logger.
        at_once: whether a new line is passed on at once; otherwise only if it lasts.

    >>> waiting = NewLines(print)
    >>> for reason in ("no parent yet", "no parent yet", "it refuses"):
    ...     waiting.note(reason)
    no parent yet
    it refuses
    """

    def __init__(self, say: Callable[[str], None], at_once: bool = True) -> None:
        self._say, self._at_once = say, at_once
        self._last, self._at, self._pause = "", 0.0, INTERVAL_S

    def note(self, line: str) -> None:
        """Pass on a line, unless it was just said; "": there is nothing to say now."""
        now, is_new = time.monotonic(), line != self._last
        if is_new or now - self._at > self._pause:
            self._pause = INTERVAL_S if is_new else min(2 * self._pause, LONGEST_S)
            self._last, self._at = line, now
            if line and (self._at_once or not is_new):
                self._say(line)


def quiet_flower() -> None:
    """Set the level of Flower's logger to WARNING."""
    import flwr.app  # noqa: F401  (the import sets the level of its logger)

    logging.getLogger("flwr").setLevel(logging.WARNING)
