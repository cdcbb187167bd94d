"""Describes short Python programs as child processes, and waits for their end."""

from __future__ import annotations

import time
from pathlib import Path

from hierfl.process.manager import ManagedProcess, ProcessManager, ProcessSpec

LIMIT_S = 60.0


def script(folder: Path, text: str, name: str = "program") -> ProcessSpec:
    """Return how a program is started."""
    file = folder / f"{name}.py"
    file.write_text(text)
    return ProcessSpec("program", name, [str(file)], folder / f"{name}.log")


def end(processes: ProcessManager) -> ManagedProcess:
    """Wait for the end of one process."""
    process = processes.wait_for_next_exit(time.monotonic() + LIMIT_S)
    assert process is not None
    return process
