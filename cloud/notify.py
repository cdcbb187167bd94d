"""Sends notifications about a run's nodes through a shell command or a webhook."""

from __future__ import annotations

import json
import logging
import subprocess
import threading
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.client import InvalidURL
from queue import Full, Queue
from urllib.parse import quote

from hierfl.quoting import escape_surrogates, escape_unprintable
from hierfl.redaction import hide_address

log = logging.getLogger(__name__)


SEND_TIMEOUT_S = 30.0
"""The time limit of a command or a webhook, s."""

MAX_QUEUED_MESSAGES = 100

_URL_SAFE_CHARS = "%:/?#[]@!$&'()*+,;="
"""Characters with a meaning in a URL; others, such as spaces, are percent-encoded."""


@contextmanager
def open_notifier(target: str | None) -> Iterator[Callable[[str], None]]:
    """Yield a function that queues a notification for the user; a thread sends them in order.

    Args:
        target: a shell command, which receives the message as standard input, or an http(s)
            address, which receives a POST request with {"text": MESSAGE}; None: nothing is sent.
    """
    if not target:
        yield lambda message: None
        return
    send = _post_to_webhook if target.startswith(("http://", "https://")) else _pipe_to_command
    messages: Queue[str | None] = Queue(MAX_QUEUED_MESSAGES)

    def enqueue(message: str) -> None:
        try:
            messages.put_nowait(escape_surrogates(message))
        except Full:
            log.warning("notify: the queue is full, a message is dropped")

    def send_all() -> None:
        while (message := messages.get()) is not None:
            try:
                send(target, message)
            except Exception as error:  # the next message may get through
                log.warning("notify failed: %s", _describe_failure(error, target))

    thread = threading.Thread(target=send_all, name="notify", daemon=True)
    thread.start()
    try:
        yield enqueue
    finally:
        with suppress(Full):  # the target is stuck: give up the queued messages
            messages.put_nowait(None)
            thread.join(SEND_TIMEOUT_S)


def _describe_failure(error: Exception, target: str) -> str:
    """Return why a message was not sent, without the command or address, which is a secret."""
    match error:
        case subprocess.CalledProcessError():
            return f"the command ended with the code {error.returncode}"
        case subprocess.TimeoutExpired():
            return f"the command has not ended after {SEND_TIMEOUT_S:g} s"
        case InvalidURL():  # its text has a part of the address that was taken for the port
            return "the address is not valid, or has a user and a password"
    return escape_unprintable(hide_address(str(error), target) or type(error).__name__)


def _pipe_to_command(command: str, message: str) -> None:
    subprocess.run(
        command,
        shell=True,
        input=f"{message}\n".encode(),
        timeout=SEND_TIMEOUT_S,
        check=True,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )


def _post_to_webhook(address: str, message: str) -> None:
    request = urllib.request.Request(
        quote(address, safe=_URL_SAFE_CHARS),
        json.dumps({"text": message}).encode(),
        {"Content-Type": "application/json"},
    )
    with urllib.request.urlopen(request, timeout=SEND_TIMEOUT_S):
        pass
