"""Runs a file's tests that mostly wait at the same time, so that they hold a worker only once."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

import pytest


class SideBySide:
    """A decorator: the first of its tests runs all selected ones in threads, each reports its own.

    The first test thus has the time and the output of all. A test must leave this process as it is,
    such as its folder and environment, and each of its waits needs a limit. Its first argument
    comes from `set_up`; the others are parameters, or fixtures of the whole module. A mark cannot
    skip one of the tests, since pytest reads the mark only when the test's turn comes.

    Args:
        at_once: the most tests that run at a time.
        set_up: makes the context of one test from a new folder; by default, that is the folder.
    """

    def __init__(
        self, at_once: int, set_up: Callable[[Path], AbstractContextManager] = nullcontext
    ) -> None:
        self._at_once = at_once
        self._set_up = set_up
        self._bodies: dict[Callable, Callable] = {}
        self._outcomes: dict[pytest.Item, Future] = {}

    def __call__(self, body: Callable) -> Callable:
        @functools.wraps(body)
        def test(request: pytest.FixtureRequest, **_: object) -> None:
            if not self._outcomes:
                self._run_all(request)
            self._outcomes[request.node].result()

        # pytest finds the names of fixtures and parameters in the signature.
        first, *others = inspect.signature(body).parameters.values()
        test.__signature__ = inspect.Signature([first.replace(name="request"), *others])
        self._bodies[test] = body
        return test

    def _run_all(self, request: pytest.FixtureRequest) -> None:
        folders = request.getfixturevalue("tmp_path_factory")
        threads = ThreadPoolExecutor(self._at_once)
        try:
            for item in request.session.items:
                if body := self._bodies.get(getattr(item, "function", None)):
                    marks = {mark.name for mark in item.own_markers}
                    assert not marks & {"skip", "skipif"}, f"call pytest.skip within {item.name}"
                    arguments = _collect_arguments(body, item, request)
                    folder = folders.mktemp(body.__name__[:30])
                    self._outcomes[item] = threads.submit(self._run, body, folder, arguments)
            wait(self._outcomes.values())
        finally:
            # A timeout or Ctrl-C interrupts only this thread. The tests that have begun end by
            # their own limits and clean up; the others must not start beside later files.
            threads.shutdown(cancel_futures=True)

    def _run(self, body: Callable, folder: Path, arguments: dict[str, object]) -> None:
        with self._set_up(folder) as first:
            body(first, **arguments)


def _collect_arguments(
    body: Callable, item: pytest.Item, request: pytest.FixtureRequest
) -> dict[str, object]:
    arguments = {**item.callspec.params} if hasattr(item, "callspec") else {}
    _, *names = inspect.signature(body).parameters
    for name in names:
        if name not in arguments:
            arguments[name] = request.getfixturevalue(name)
    return arguments
