"""A plugin of pytest that finds the tests that start a process or a thread, and runs only these.

Python's versions differ most in processes and threads. `make test` notes these tests while it runs,
so that no one has to mark them, and `make test-python` repeats them on another version.
"""

from __future__ import annotations

import functools
import os
import subprocess
import threading
from collections.abc import Generator
from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--note-concurrent",
        type=Path,
        help="write the tests that start a process or a thread to this file",
    )
    parser.addoption("--only-concurrent", type=Path, help="run only the tests in this file")


def pytest_configure(config: pytest.Config) -> None:
    if file := config.getoption("--note-concurrent"):
        if not hasattr(config, "workerinput"):  # pytest-xdist's workers start later, and append
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text("")
        config.pluginmanager.register(ConcurrencyRecorder(file.resolve()))


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Save the time to import the files that have no noted test."""
    if (file := config.getoption("--only-concurrent")) and collection_path.suffix == ".py":
        name = collection_path.relative_to(config.rootpath).as_posix()
        if f"{name}::" not in file.read_text("utf-8"):
            return True
    return None


@pytest.hookimpl(trylast=True)  # after the tiers were chosen from all cases
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if file := config.getoption("--only-concurrent"):
        noted = {*file.read_text("utf-8").splitlines()}
        items[:] = [item for item in items if item.nodeid in noted]


class ConcurrencyRecorder:
    """Notes each test that starts a process or a thread, or has a fixture that has started one."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._starts = 0
        self._shared_fixtures = set[tuple[str, str]]()
        threading.Thread.start = self._count_calls(threading.Thread.start)
        subprocess.Popen.__init__ = self._count_calls(subprocess.Popen.__init__)
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(before=self._count_calls(lambda: None))

    def _count_calls(self, function):
        @functools.wraps(function)
        def call(*arguments, **options):
            self._starts += 1
            return function(*arguments, **options)

        return call

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef, request) -> Generator[None, object, object]:
        before = self._starts
        value = yield
        if self._starts > before and fixturedef.scope != "function":
            self._shared_fixtures.add((fixturedef.argname, fixturedef.baseid))
        return value

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        before = self._starts
        result = yield
        if self._starts > before or any(
            name in item.fixturenames and item.nodeid.startswith(place)
            for name, place in self._shared_fixtures
        ):
            with self._file.open("a", encoding="utf-8") as lines:
                print(item.nodeid, file=lines)
        return result
