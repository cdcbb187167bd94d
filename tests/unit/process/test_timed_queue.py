"""A wait in a `TimedQueue` ends in time, and no item is lost."""

import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from queue import Empty

import pytest

from hierfl.link.loop import CallInbox
from hierfl.process.timed_queue import TimedQueue

LIMIT_S = 20.0


def test_items_come_in_their_order_even_after_the_deadline():
    queue = TimedQueue()
    for item in (1, None, 3):
        queue.put(item)
    assert [queue.get(timeout) for timeout in (0, -1, float("-inf"))] == [1, None, 3]


@pytest.mark.parametrize("timeout", [float("-inf"), -1, 0, 1e-9, 0.01])
def test_an_empty_queue_ends_the_wait(timeout):
    with pytest.raises(Empty):
        TimedQueue().get(timeout)


@pytest.mark.parametrize("timeout", [float("inf"), 1e300, LIMIT_S])
def test_an_item_from_another_thread_ends_the_wait(timeout):
    queue = TimedQueue()
    sender = threading.Timer(0.01, queue.put, ["item"])
    sender.start()
    assert queue.get(timeout) == "item"
    sender.join()


def test_each_item_of_several_senders_reaches_one_of_several_receivers():
    queue = TimedQueue()
    threads, items_per_thread = 4, 2000

    def send(sender):
        for serial in range(items_per_thread):
            queue.put((sender, serial))

    def receive():
        return [queue.get() for _ in range(items_per_thread)]

    with ThreadPoolExecutor(2 * threads) as pool:
        receivers = [pool.submit(receive) for _ in range(threads)]
        list(pool.map(send, range(threads)))
        received = [item for receiver in receivers for item in receiver.result(LIMIT_S)]
    assert len(set(received)) == threads * items_per_thread


@pytest.mark.skipif(sys.platform == "win32", reason="a signal does not interrupt a wait on Windows")
def test_a_deadline_that_passes_while_the_thread_is_held_up_ends_the_wait():
    """The handler stands for a busy machine, which can hold a thread up at any moment."""
    inbox = CallInbox()
    deadline = inbox.now() + 0.2

    def stay_beyond_deadline(*_):
        time.sleep(max(0.0, deadline - inbox.now()) + 0.01)

    former_handler = signal.signal(signal.SIGUSR1, stay_beyond_deadline)
    this_thread = threading.get_ident()
    interrupter = threading.Timer(0.05, signal.pthread_kill, [this_thread, signal.SIGUSR1])
    rescuer = threading.Timer(LIMIT_S, inbox.call, [pytest.fail, "the wait did not end"])
    interrupter.start()
    rescuer.start()
    try:
        assert not inbox.run_one(deadline)
    finally:
        rescuer.cancel()
        interrupter.join()
        signal.signal(signal.SIGUSR1, former_handler)
