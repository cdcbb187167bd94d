"""Waits for an event, up to a limit after which the test fails."""

from __future__ import annotations

import subprocess
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path

from hierfl.process.ports import is_port_listening

LIMIT_S = 90
"""Seconds that no single wait in a test exceeds, unless the test names another limit."""

LINE_LIMIT_S = 600
"""Seconds until a line must be printed, which may follow many rounds."""

SHORTEST_PAUSE_S = 0.005
LONGEST_PAUSE_S = 0.5


def wait_until(condition: Callable[[], object], limit: float = LIMIT_S) -> None:
    """Wait until a condition holds, for at most `limit` seconds."""
    start = time.monotonic()
    while not condition():
        waited_s = time.monotonic() - start
        assert waited_s < limit, f"the condition did not hold within {limit:g} s"
        # A near event is seen at once, and a long wait leaves the cores to the nodes.
        time.sleep(min(SHORTEST_PAUSE_S + waited_s / 10, LONGEST_PAUSE_S))


def line_with(process: subprocess.Popen[str], text: str, limit: float = LINE_LIMIT_S) -> str:
    """Wait for a line of standard output that contains `text`; at the limit, kill the process."""
    assert process.stdout is not None
    # Only the end of the process interrupts a read, since pytest's timeout reaches no other thread.
    killer = threading.Timer(limit, process.kill)
    killer.start()
    last_lines: deque[str] = deque(maxlen=40)
    try:
        for line in process.stdout:
            if text in line:
                return line
            last_lines.append(line)
    finally:
        killer.cancel()
        killer.join()
    problem = f"no line had {text!r} before the process ended, or within {limit:g} s"
    raise AssertionError(f"{problem}:\n{''.join(last_lines)}")


def wait_gone(pids: Sequence[int], limit: float = LIMIT_S) -> None:
    """Wait until processes, which need not be our children, have ended."""
    try:
        wait_until(lambda: not any(map(_is_running, pids)), limit)
    except AssertionError as error:
        error.add_note(f"these processes are still there: {[*filter(_is_running, pids)]}")
        raise


def _is_running(pid: int) -> bool:
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return False
    return stat.rpartition(")")[2].split()[0] != "Z"


def wait_for_port(port: int) -> None:
    """Wait until a server listens at a port of this machine."""
    wait_until(lambda: is_port_listening("127.0.0.1", port))
