"""The one object from which simulated nodes get their clock, sleep, threads and random ids.

It is injected below the standard library, as gevent does. So it also reaches futures, queues and
asyncio, and no line of hierfl can read the real clock by mistake. This cannot be undone: the
simulator has a process of its own.
"""

from __future__ import annotations

import asyncio
import os
import queue
import random
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Iterable
from typing import Any

from greenlet import getcurrent

from tests.simulator.scheduler import EPOCH_S, Scheduler, Thread

UPTIME_S = 1000.0
"""The monotonic clock at the virtual time 0."""


class VirtualSystem:
    """Stands in for the operating system."""

    def __init__(self) -> None:
        self.reset(0)

    def reset(self, seed: int) -> Scheduler:
        """Begin a new simulation at the time 0."""
        self.scheduler = Scheduler(seed)
        self._ids = random.Random(f"ids {seed}")
        return self.scheduler

    def sleep(self, seconds: float) -> None:
        """Block the running thread."""
        self.scheduler.block(seconds)

    def draw_bytes(self, size: int) -> bytes:
        """Return bytes for ids and keys."""
        return self._ids.randbytes(size)

    def install(self) -> None:
        """Take the place of the real system; hierfl must be imported afterwards."""
        time.monotonic = threading._time = queue.time = lambda: UPTIME_S + self.scheduler.now
        time.time = lambda: EPOCH_S + self.scheduler.now
        time.sleep = self.sleep
        os.urandom = self.draw_bytes
        seed_generator = random.Random.seed
        random.Random.seed = lambda generator, seed=None: seed_generator(
            generator, self.scheduler.random.random() if seed is None else seed
        )
        threading.Lock = threading._allocate_lock = VirtualLock
        threading.Thread = VirtualThread
        queue.SimpleQueue = VirtualQueue
        asyncio.SelectorEventLoop = VirtualEventLoop
        sys.set_asyncgen_hooks = lambda *hooks, **named: None  # all loops would share them
        asyncio.all_tasks = lambda: {*asyncio.get_running_loop().tasks}


SYSTEM = VirtualSystem()


class VirtualLock:
    """A `threading.Lock`, on which Python builds conditions, events, queues and futures."""

    def __init__(self) -> None:
        self._is_locked = False
        self._waiting: list[Thread] = []

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        while self._is_locked and blocking:
            self._waiting.append(getcurrent())
            SYSTEM.scheduler.block(None if timeout < 0 else timeout)
            self._waiting.remove(getcurrent())
            blocking = timeout < 0
        was_free = not self._is_locked
        self._is_locked = True
        return was_free

    def release(self, *error: object) -> None:
        self._is_locked = False
        for thread in self._waiting:
            SYSTEM.scheduler.wake(thread)

    def locked(self) -> bool:
        return self._is_locked

    __enter__ = acquire
    __exit__ = _at_fork_reinit = release


class VirtualQueue(queue._PySimpleQueue):
    """A `queue.SimpleQueue`, which ignores the timeout of a call that does not block."""

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        return super().get(block, timeout if block else None)


class VirtualThread:
    """A `threading.Thread` in the process that starts it."""

    ident = None
    _is_started = False

    def __init__(self, target: Callable[..., object], args: Iterable[Any] = (), **_: Any) -> None:
        self._function = lambda: target(*args)
        self._ended = threading.Event()

    def start(self) -> None:
        self._is_started = True
        SYSTEM.scheduler.start_thread(SYSTEM.scheduler.process, self._run)

    def join(self, timeout: float | None = None) -> None:
        self._ended.wait(timeout)

    def is_alive(self) -> bool:
        return self._is_started and not self._ended.is_set()

    def _run(self) -> None:
        try:
            self._function()
        finally:
            self._ended.set()


class _NumberedTask(asyncio.Task):
    """A task whose place in a set does not depend on its address in memory."""

    def __init__(self, coroutine: Coroutine, loop: VirtualEventLoop) -> None:
        self._number = SYSTEM.scheduler.random.getrandbits(40)
        super().__init__(coroutine, loop=loop)

    def __hash__(self) -> int:
        return self._number


class VirtualEventLoop(asyncio.BaseEventLoop):
    """asyncio's own loop, which blocks in the scheduler instead of in a selector."""

    def __init__(self) -> None:
        super().__init__()
        self.tasks: dict[asyncio.Task, None] = {}
        self._selector = self
        self._sleeper: Thread | None = None

    def select(self, timeout: float | None) -> None:
        if timeout != 0:
            self._sleeper = getcurrent()
            SYSTEM.scheduler.block(timeout)
            self._sleeper = None

    def create_task(self, coroutine: Coroutine, **_: Any) -> asyncio.Task:
        task = _NumberedTask(coroutine, self)
        self.tasks[task] = None
        task.add_done_callback(self.tasks.pop)
        return task

    async def run_in_executor(self, _: None, function: Callable[..., Any], *args: Any) -> Any:
        return function(*args)

    def _write_to_self(self) -> None:
        if self._sleeper is not None:
            SYSTEM.scheduler.wake(self._sleeper)

    def _process_events(self, events: None) -> None:
        """There are no sockets."""

    def __del__(self) -> None:
        """Nothing needs closing."""
