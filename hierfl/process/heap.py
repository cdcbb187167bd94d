"""Tunes the memory allocator and the garbage collector of a node's process."""

from __future__ import annotations

import atexit
import ctypes
import gc
import sys

from hierfl.loader import has_run_user_code

M_TRIM_THRESHOLD = -1
M_MMAP_THRESHOLD = -3
"""Parameters of `mallopt`, from glibc's malloc.h."""

MAX_MMAP_THRESHOLD_BYTES = 1 << 25
"""The largest value of `M_MMAP_THRESHOLD` on 64 bits, in bytes."""


def keep_freed_memory() -> None:
    """Let glibc reuse freed blocks of up to `MAX_MMAP_THRESHOLD_BYTES` for later tensors.

    Otherwise glibc returns the memory of a batch to the kernel, which clears each page before the
    next batch can use it. glibc sets the same values itself after a process has freed a block of
    that size (see `mallopt(3)`). Other C libraries do not have these parameters.
    """
    mallopt = None if sys.platform == "win32" else getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None and mallopt(M_MMAP_THRESHOLD, MAX_MMAP_THRESHOLD_BYTES):
        mallopt(M_TRIM_THRESHOLD, 2 * MAX_MMAP_THRESHOLD_BYTES)


def freeze_heap() -> None:
    """Exclude all existing objects from garbage collection. Call it once, before the first step.

    A node that has imported torch and Flower has 200,000 objects that live as long as the process.
    A full collection visits all of them and takes 0.1 s, in which the cluster waits for the node.

    Nothing is frozen if a user's code is loaded, whose objects may not live that long.
    """
    if has_run_user_code():
        return
    gc.collect()
    gc.freeze()
    atexit.register(unfreeze_heap)


def unfreeze_heap() -> None:
    """Undo `gc.freeze` at exit, since Python would not close a file that a frozen object holds."""
    gc.unfreeze()
