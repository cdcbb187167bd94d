"""Runs a call that may never return, such as a server or a client of Flower, beside a test."""

import threading
from concurrent.futures import Future


def call_in_thread(function, **arguments):
    """Like an executor's `submit`, but a call that hangs does not hold up pytest's exit."""
    future = Future()

    def call():
        try:
            future.set_result(function(**arguments))
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=call, daemon=True).start()
    return future
