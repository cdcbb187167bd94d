"""A model's hash is the same, whether or not a thread computes it during other work."""

import hashlib
import threading

import numpy as np
import pytest

from hierfl.protocol import vectors
from hierfl.protocol.vectors import MIN_THREADED_HASH_COORDINATES, hash_model_during

LARGE = np.arange(MIN_THREADED_HASH_COORDINATES, dtype="<f4")


@pytest.mark.parametrize("model", [LARGE[:5], LARGE], ids=["small", "large"])
def test_the_work_is_done_once_in_the_calling_thread(model):
    workers = []
    found = hash_model_during(model, lambda: workers.append(threading.current_thread()))
    assert found == hashlib.sha256(model.tobytes()).hexdigest()
    assert workers == [threading.current_thread()]


def test_a_large_model_is_hashed_during_the_work(monkeypatch):
    both = threading.Barrier(2, timeout=60)
    monkeypatch.setattr(vectors, "hash_model", lambda base: f"hash {both.wait()}")
    assert hash_model_during(LARGE, both.wait).startswith("hash")


def test_work_that_fails_leaves_no_thread():
    def fail():
        raise OSError("the disk is full")

    with pytest.raises(OSError, match="the disk is full"):
        hash_model_during(LARGE, fail)
    assert "hash" not in [thread.name for thread in threading.enumerate()]


def test_a_process_without_more_threads_gets_the_hash(monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    assert hash_model_during(LARGE, lambda: None) == hashlib.sha256(LARGE.tobytes()).hexdigest()
