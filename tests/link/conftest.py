"""Trees that are taken down again, and a check that nothing is left of them."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from tests.link.nodes import Federation
from tests.link.trees import LIMIT_S, TREES, MakeApp, MakeVote, Tree, echo_app, no_vote

Grow = Callable[..., Tree]


@pytest.fixture(params=TREES)
def grow(request: pytest.FixtureRequest) -> Iterator[Grow]:
    """Return what makes a tree on each transport."""
    with ExitStack() as stack:

        def make(
            names: Sequence[str] = ("a", "b", "c"),
            make_app: MakeApp = echo_app,
            quorum: float = 0.0,
            make_vote: MakeVote = no_vote,
        ) -> Tree:
            tree = TREES[request.param](names, make_app, quorum, make_vote)
            return stack.enter_context(closing(tree))

        yield make


@pytest.fixture
def tree(grow: Grow) -> Tree:
    """A parent with three children that answer with `echo_app`."""
    return grow()


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(20) as threads:
        yield threads


@pytest.fixture(scope="session")
def home(tmp_path_factory: pytest.TempPathFactory) -> Federation:
    """Valid certificates of a federation."""
    return Federation(tmp_path_factory.mktemp("home"), starts=-60, days=90)


OURS = ("link", "tunnel", "leaf", "wire", "raw parent", "waiting")
"""How the threads of a grid, of the clients and of the tests' own peers are called."""


@pytest.fixture(autouse=True)
def _no_thread_is_left() -> Iterator[None]:
    """Check that a test's own threads have ended; which tests ran before it varies by worker."""
    earlier_threads = {*threading.enumerate()}
    yield
    due = time.monotonic() + LIMIT_S
    for thread in {*threading.enumerate()} - earlier_threads:
        if thread.name.startswith(OURS):
            thread.join(max(0.0, due - time.monotonic()))
            assert not thread.is_alive(), thread


@pytest.fixture(autouse=True)
def _no_exception_is_lost(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """Check that whatever a peer does, no exception falls through to gRPC or asyncio."""
    yield
    for record in (*caplog.get_records("setup"), *caplog.get_records("call"), *caplog.records):
        assert record.levelno < logging.ERROR or not record.name.startswith(("asyncio", "grpc"))
