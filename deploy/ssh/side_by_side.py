"""Runs an action on many hosts at once, and asks for sudo's password when a host wants it."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from typing import TypeVar

from hierfl.deploy.ssh.ssh import RemoteShell, SudoRefused
from hierfl.errors import HierflError

T = TypeVar("T")

PasswordPrompt = Callable[[str, bool], str]
"""Asks for the password of sudo, given a host's name and whether that host has refused another."""

MAX_PARALLEL_HOSTS = 32
"""The most hosts that are installed, or send files, at a time."""

MAX_QUERIED_HOSTS = 256
"""The most hosts that are asked a short question at a time."""

MAX_PASSWORD_PROMPTS = 3
"""How often the user is asked for one host's password."""

OUTPUT_LOCK = threading.Lock()
"""Held while a host's thread prints a line, and while the user types a password."""


def run_side_by_side(
    remotes: Sequence[RemoteShell],
    action: Callable[[RemoteShell], T],
    ask_password: PasswordPrompt | None = None,
    on_error: Callable[[RemoteShell, HierflError], None] = lambda remote, error: None,
    max_hosts: int = MAX_PARALLEL_HOSTS,
) -> dict[RemoteShell, T | HierflError]:
    """Run an action on hosts in parallel; a host that fails does not stop the others.

    Args:
        remotes: the shells of the hosts.
        action: called in a thread for each host. If sudo refuses, the action is called again with
            the password that was typed last, or with a newly typed password if the host has tried
            the last one.
        ask_password: asks the user for the password; None: nobody can be asked, and a refusal is
            the host's error.
        on_error: called as soon as a host has failed.
        max_hosts: the most hosts at a time.

    Returns:
        The result or the error of each host, in the order of `remotes`.
    """
    results: dict[RemoteShell, T | HierflError] = {}
    prompts = Counter[RemoteShell]()
    last_typed = ""
    with ThreadPoolExecutor(max_hosts) as pool:
        try:
            running = {pool.submit(action, remote): remote for remote in remotes}
            while running:
                future = wait(running, return_when=FIRST_COMPLETED).done.pop()
                remote = running.pop(future)
                try:
                    results[remote] = future.result()
                except HierflError as error:
                    may_ask = (
                        isinstance(error, SudoRefused) and prompts[remote] < MAX_PASSWORD_PROMPTS
                    )
                    if ask_password is None or not may_ask:
                        results[remote] = error
                        on_error(remote, error)
                        continue
                    if last_typed in ("", remote.password):
                        prompts[remote] += 1
                        # In this thread, because only the main thread gets Ctrl-C.
                        with OUTPUT_LOCK:
                            last_typed = ask_password(remote.name, bool(remote.password))
                    remote.password = last_typed
                    running[pool.submit(action, remote)] = remote
        except BaseException:
            # Leaving the pool waits for its threads, so their ssh processes are ended first.
            for remote in remotes:
                remote.close()
            raise
    return {remote: results[remote] for remote in remotes}
