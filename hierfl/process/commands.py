"""Runs other programs and reads their output up to a limit, so that none can fill the memory."""

from __future__ import annotations

import os
import subprocess
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import IO, Any

from hierfl.errors import RunFailed
from hierfl.limits import MAX_OUTPUT_BYTES

PIPE_DRAIN_TIMEOUT_S = 1.0
"""Seconds to keep reading after a command exits; its children may hold the pipe open."""

_CHUNK_BYTES = 1 << 16

OutputSink = Callable[[bytes], object]

InputBytes = bytes | Iterable[bytes]
"""The standard input of a process, whole or piece by piece."""


class BoundedOutput:
    """Reads a pipe in a thread, and closes the pipe at end of file or beyond a size limit.

    Args:
        pipe: the pipe to read.
        limit: the maximum number of bytes to accept.

    Attributes:
        is_too_long: whether more than `limit` bytes have arrived.
    """

    def __init__(self, pipe: IO[bytes], limit: int) -> None:
        self.is_too_long = False
        self._bytes = bytearray()
        self._thread = threading.Thread(
            target=self._read_pipe, args=(pipe, limit), name="output", daemon=True
        )
        self._thread.start()

    def get_content(self) -> bytes:
        """Return the bytes that were read. Call this after the command has exited."""
        self._thread.join(PIPE_DRAIN_TIMEOUT_S)
        return bytes(self._bytes)

    def _read_pipe(self, pipe: IO[bytes], limit: int) -> None:
        with pipe:
            while not self.is_too_long and (piece := os.read(pipe.fileno(), _CHUNK_BYTES)):
                self._bytes += piece
                self.is_too_long = len(self._bytes) > limit


def communicate_bounded(
    process: subprocess.Popen[bytes],
    name: str,
    data: InputBytes = b"",
    timeout: float | None = None,
) -> tuple[bytes, bytes]:
    """Send input to a process, wait for its exit, and return its stdout and stderr.

    Args:
        process: a process whose stdout and stderr are pipes; it is killed on any exception.
        name: the name of the process in error messages.
        data: the bytes for standard input, if that is a pipe.
        timeout: the time limit in seconds; None: no limit.

    Raises:
        RunFailed: if the process prints more than `MAX_OUTPUT_BYTES` to one stream.
        subprocess.TimeoutExpired: if the process does not exit in time.
    """
    assert process.stdout is not None and process.stderr is not None
    streams = [BoundedOutput(pipe, MAX_OUTPUT_BYTES) for pipe in (process.stdout, process.stderr)]
    if process.stdin is not None:
        # Write from a thread: a process that does not read its input must not block the timeout.
        threading.Thread(target=_write_input, args=(process.stdin, data), daemon=True).start()
    waited = 0.0
    try:
        while not any(stream.is_too_long for stream in streams) and not _wait_for_exit(
            process, 0.1
        ):
            waited += 0.1
            if timeout is not None and waited >= timeout:
                raise subprocess.TimeoutExpired(name, timeout)
    finally:
        process.kill()  # does nothing if it has ended
        process.wait()
    output, errors = (stream.get_content() for stream in streams)
    if any(stream.is_too_long for stream in streams):
        raise RunFailed(
            f"{name} has printed more than the limit of {MAX_OUTPUT_BYTES:,} bytes",
            "Run it by hand to see what it prints.",
        )
    return output, errors


def stream_output(process: subprocess.Popen[bytes], data: InputBytes, sink: OutputSink) -> bytes:
    """Send input to a process, and pass its stdout on as it arrives; return its stderr at its exit.

    All three streams must be pipes. The process is killed on any exception.
    """
    assert process.stdin is not None and process.stdout is not None and process.stderr is not None
    errors = BoundedOutput(process.stderr, MAX_OUTPUT_BYTES)
    threading.Thread(target=_write_input, args=(process.stdin, data), daemon=True).start()
    try:
        with process.stdout:
            while piece := os.read(process.stdout.fileno(), _CHUNK_BYTES):
                sink(piece)
        process.wait()
    finally:
        process.kill()  # does nothing if it has ended
        process.wait()
    return errors.get_content()


def run_command(
    command: Sequence[str], text: str = "", timeout: float | None = None, **options: Any
) -> subprocess.CompletedProcess[str]:
    """Run a program, and return its exit code and its output, decoded as UTF-8.

    Args:
        command: the program and its arguments.
        text: the program's standard input.
        timeout: the time limit in seconds; see `communicate_bounded` for the exceptions.
        options: further arguments of `subprocess.Popen`.
    """
    process = subprocess.Popen(
        command,
        stdin=subprocess.PIPE if text else subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        **options,
    )
    printed = communicate_bounded(process, command[0], text.encode(), timeout)
    output, errors = (part.decode(errors="replace") for part in printed)
    return subprocess.CompletedProcess(command, process.returncode, output, errors)


def _write_input(pipe: IO[bytes], data: InputBytes) -> None:
    with suppress(OSError), pipe:  # the process may end without reading all
        pipe.writelines([data] if isinstance(data, bytes) else data)


def _wait_for_exit(process: subprocess.Popen[bytes], seconds: float) -> bool:
    try:
        process.wait(seconds)
    except subprocess.TimeoutExpired:
        return False
    return True
