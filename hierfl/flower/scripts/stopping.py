"""Ends the server of a script at a signal or at `sys.exit`, and its clients with it."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

from hierfl.link.link_grid import LinkGrid

TERMINATED_EXIT_CODE = 128 + signal.SIGTERM

FORCED_EXIT_DELAY_S = 7.0
"""Seconds after SIGTERM at which the process ends even if threads remain; Docker allows 10."""


@contextmanager
def close_when_stopped(link: LinkGrid) -> Iterator[None]:
    """Close a server's link after the block, also if the server is stopped by a signal or an exit.

    After SystemExit or KeyboardInterrupt, the link is closed as after a whole run.

    Within the block, SIGTERM raises SystemExit, unless the script has its own handler. Without a
    handler, the first process of a container would ignore that signal.
    """
    is_main = threading.current_thread() is threading.main_thread()
    handles_signal = is_main and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
    if handles_signal:
        signal.signal(signal.SIGTERM, _exit_at_signal)
    try:
        with link:
            try:
                yield
            except (SystemExit, KeyboardInterrupt):
                link.close()
                raise
    finally:
        if signal.getsignal(signal.SIGTERM) is _exit_at_signal and handles_signal:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _exit_at_signal(number: int, frame: FrameType | None) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # a second one must not cut off the goodbyes
    timer = threading.Timer(FORCED_EXIT_DELAY_S, os._exit, [TERMINATED_EXIT_CODE])
    timer.daemon = True
    timer.start()
    raise SystemExit(TERMINATED_EXIT_CODE)
