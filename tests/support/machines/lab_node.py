"""The main process of a node's service in a warm lab: it asks `lab_parent.py` for a fork.

The fork is the node, and this process ends as the fork does. If there is no fork, this process
becomes the node. It imports only the standard library, so that it starts fast.
"""

import json
import os
import signal
import socket
import sys
from contextlib import suppress

SOCKET = "/srv/warm/socket"


def main(arguments: list[str]) -> None:
    """Run what `python -P ARGUMENTS` runs."""
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    request = {"arguments": arguments, "environment": {**os.environ}, "folder": os.getcwd()}
    has_started = False
    with suppress(OSError):
        connection.connect(SOCKET)
        socket.send_fds(connection, [json.dumps(request).encode()], [0, 1, 2])
        has_started = connection.recv(16) == b"started"
    if not has_started:
        os.execv(sys.executable, [sys.executable, "-P", *arguments])

    # systemd sends it to all processes of the service, and the fork decides what follows.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    code = int(connection.recv(16) or 1)
    if code < 0:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.raise_signal(-code)
    sys.exit(code)


if __name__ == "__main__":
    main(sys.argv[1:])
