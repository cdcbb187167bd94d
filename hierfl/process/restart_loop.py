"""Restarts a program whenever it exits with `RESTART_EXIT_CODE`, from a very small process.

This file is also run as a script, for months, so it imports nothing of hierfl.
"""

import os
import signal
import subprocess
import sys
import threading

RESTART_EXIT_CODE = 75
"""The exit code with which a program asks for a new process; EX_TEMPFAIL."""


def enter_restart_loop(command: list[str], environment: dict[str, str]) -> None:
    """Run the command of a `PythonProgram` until it asks for no restart; exit with its code.

    A bare interpreter first replaces this process, which frees all that it has imported. That is
    not possible on Windows, or while another thread has work, such as supervising a gateway.
    """
    if sys.platform != "win32" and threading.active_count() == 1:
        sys.stdout.flush()
        sys.stderr.flush()
        os.execve(sys.executable, [sys.executable, "-P", "-S", __file__, *command], environment)
    sys.exit(_repeat_command(command, environment))


def _repeat_command(command: list[str], environment: dict[str, str] | None = None) -> int:
    code = RESTART_EXIT_CODE
    while code == RESTART_EXIT_CODE:
        program = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            env=environment,
            start_new_session=True,
            creationflags=getattr(subprocess, "CREATE_NEW_PROCESS_GROUP", 0),
        )
        try:
            code = program.wait()
        finally:
            program.communicate()  # closes its lifeline, and waits for its end
    # A negative code is a signal's number, which shells report as 128 + the number.
    return code if code >= 0 else 128 - code


def _interrupt_once(number: int, frame: object) -> None:
    """Handle SIGTERM; a duplicate must not end this process before its program."""
    signal.signal(number, signal.SIG_IGN)
    raise KeyboardInterrupt


if __name__ == "__main__":
    try:
        signal.signal(signal.SIGTERM, _interrupt_once)
        sys.exit(_repeat_command(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
