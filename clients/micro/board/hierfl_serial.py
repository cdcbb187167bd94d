"""The way to the gateway over a serial port. Only `wait` blocks."""

import select
import sys
from binascii import a2b_base64, b2a_base64

from hierfl_files import IS_MICROPYTHON

MAX_LINE_BYTES = 200  # the gateway's lines are shorter


class SerialLink:
    """Frames as lines of Base64 on standard input and output, which are a board's USB port.

    Raw bytes would contain Ctrl-C. With lines, `print` and `mpremote` work as always.
    """

    def __init__(self, settings):
        self._input = getattr(sys.stdin.buffer, "raw", sys.stdin.buffer)  # `poll` sees no buffer
        self._poller = select.poll()
        self._poller.register(sys.stdin, select.POLLIN)
        self._line = bytearray()
        self._parts = b""
        self._write_line("#!\n")  # the gateway must not wait for a reply from before a reboot

    def receive(self):
        """Return the next frame; None if it has not arrived yet."""
        for _ in range(MAX_LINE_BYTES):
            if not self.wait(0):
                break
            byte = self._input.read(1)  # `readline` would block if the line has lost its end
            if not byte:
                raise OSError("the gateway is gone")
            if byte == b"\n":
                return self._take_line()
            if len(self._line) < MAX_LINE_BYTES:
                self._line.extend(byte)
        return None

    def send(self, frame):
        """Send a frame."""
        self._write_line("#<" + b2a_base64(frame).decode())

    def flush(self):
        """Return True: `send` leaves nothing unsent."""
        return True

    def wait(self, milliseconds):
        """Wait for so long at most until `receive` can go on, and return whether it can."""
        return bool(self._poller.poll(milliseconds))

    def close(self):
        """Do nothing: the port stays open."""

    def _take_line(self):
        line = bytes(self._line)
        self._line = bytearray()
        if line[:2] in (b"#+", b"#>"):
            self._parts += a2b_base64(line[2:])
        if line[:2] == b"#+":
            self._write_line("#.\n")  # the gateway waits for this, so that no buffer overflows
        if line[:2] != b"#>":
            return None
        frame = self._parts
        self._parts = b""
        return frame

    def _write_line(self, line):
        sys.stdout.write("\n" + line)  # the break ends what the user's code may have printed
        if not IS_MICROPYTHON:
            sys.stdout.flush()
