"""The memory of processes on this machine."""

from __future__ import annotations

import re
from pathlib import Path

from hierfl.deploy.loadtest.meter import read_pss_bytes


def pss(process: int | str) -> int:
    """Return a process's proportional set size in bytes; 0 if it has ended."""
    try:
        return read_pss_bytes(process)
    except (OSError, StopIteration):
        return 0


def pss_of_commands(text: str) -> int:
    """Return the sum of `pss` over all processes whose command contains a text."""
    total = 0
    for entry in Path("/proc").glob("[0-9]*"):
        try:
            command = (entry / "cmdline").read_bytes().replace(b"\0", b" ")
        except OSError:
            continue
        if text.encode() in command:
            total += pss(entry.name)
    return total


def read_peak_bytes(pid: int) -> int:
    """Return a process's largest resident set so far; 0 if it is ending.

    `wait4` would also count the subprocess with PyTorch in which an edge saves its model.
    """
    peak = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(peak[1]) * 1024 if peak else 0
