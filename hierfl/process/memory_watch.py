"""Runs a command, and prints a message if Linux kills it for lack of memory.

A killed process cannot say why it ends, and a restarted container has new counters. So this file
runs as a script, as the container's first process. It imports nothing of hierfl, to stay the
smallest process: Linux kills the largest.
"""

import signal
import subprocess
import sys
from contextlib import suppress


def count_memory_kills(events_file: str) -> int:
    """Return `oom_kill` of a control group's file of counters; 0 if that cannot be read."""
    with suppress(OSError), open(events_file, encoding="ascii") as lines:
        return sum(int(line.split()[1]) for line in lines if line.startswith("oom_kill "))
    return 0


def watch_command(events_file: str, message: str, *command: str) -> int:
    """Run a command, pass SIGINT and SIGTERM on to it, and return its exit code as shells do."""
    kills = count_memory_kills(events_file)
    # In a session of its own, the command does not get a terminal's Ctrl-C twice.
    process = subprocess.Popen(command, start_new_session=True)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda received, _: process.send_signal(received))
    code = process.wait()
    # Any failure counts, since the killed process may be a child of the command.
    if code and count_memory_kills(events_file) > kills:
        print(message, file=sys.stderr, flush=True)
    return code if code >= 0 else 128 - code


if __name__ == "__main__":
    sys.exit(watch_command(*sys.argv[1:]))
