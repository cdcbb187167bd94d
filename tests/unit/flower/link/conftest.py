"""These tests run on the link, so they share its threads and its checks that nothing is left."""

from tests.link.conftest import _no_exception_is_lost, _no_thread_is_left, pool

__all__ = ["_no_exception_is_lost", "_no_thread_is_left", "pool"]
