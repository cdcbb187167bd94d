"""Counts the rows that devices have gained since their last run, for `repeat.when.rows`."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np
import numpy.typing as npt

from hierfl.config import Config
from hierfl.errors import HierflError
from hierfl.file_names import NodeFiles
from hierfl.process.program import run_in_subprocess
from hierfl.process.replace_file import replace_file

log = logging.getLogger(__name__)

Hashes = npt.NDArray[np.uint64]

MAX_COUNTING_TIME_SHARE = 0.05
"""The maximum fraction of time spent on counting rows, which loads PyTorch and reads all data."""


class NewRowCounter:
    """Counts the rows added since the last run; counts again when files in `data.root` change.

    Args:
        config: the configuration.
        names: the names of the devices.
        previous_samples: the devices' total number of samples in the last run, before the split.
        state: the folder of `save_sample_count`; None: deleted rows offset added ones.
    """

    def __init__(
        self, config: Config, names: Sequence[str], previous_samples: int, state: Path | None = None
    ) -> None:
        self._state = state
        self._config = config
        self._names = names
        self._previous_samples = previous_samples
        self._file_snapshot: object = None
        self._next_count_time = 0.0
        self._new_rows = 0

    def __call__(self) -> int:
        """Return how many rows there are that the last run did not have."""
        began = time.monotonic()
        if (
            began >= self._next_count_time
            and (files := self._snapshot_files()) != self._file_snapshot
        ):
            self._file_snapshot = files
            cpu_before = _read_children_cpu_seconds()
            try:
                samples = run_in_subprocess(
                    "hierfl.learning.training.node_data:count_training_samples",
                    self._config,
                    self._names,
                    self._state,
                )
            except HierflError as error:
                log.warning("new rows cannot be counted: %s", error.message)
            else:
                self._new_rows = max(0, samples - self._previous_samples)
            # Time that was spent waiting for a busy CPU must not delay the next run twenty-fold.
            now = time.monotonic()
            cost = _read_children_cpu_seconds() - cpu_before or now - began
            self._next_count_time = now + cost / MAX_COUNTING_TIME_SHARE
        return self._new_rows

    def _snapshot_files(self) -> object:
        """Return the data files' paths, sizes and times; without `data.root`, a new value."""
        found = []
        for name in self._names:
            root = self._config.data_root(name)
            if root is None:
                return time.monotonic()
            for path in root.rglob("*"):
                with suppress(OSError):  # the file has just been removed
                    file_stat = path.stat()
                    found.append((str(path), file_stat.st_size, file_stat.st_mtime_ns))
        return sorted(found)


def _read_children_cpu_seconds() -> float:
    """Return the CPU time of the child processes that have ended; on Windows, always 0."""
    times = os.times()
    return times.children_user + times.children_system


def save_sample_count(state: Path, name: str, examples: int, hashes: Hashes | None = None) -> None:
    """Store the number and the hashes of a device's samples in a run, in its state folder."""
    with suppress(OSError):  # at worst, the next run starts too early
        state.mkdir(exist_ok=True)
        replace_file(_get_sample_count_file(state, name), f"{examples}\n".encode())
        content = b"" if hashes is None else hashes.tobytes()
        replace_file(NodeFiles(state, name).sample_hashes, content, mode=0o600)


def load_sample_hashes(state: Path, name: str) -> Hashes:
    """Return the hashes of a device's samples when its last run began; none if unknown."""
    try:
        return np.frombuffer(NodeFiles(state, name).sample_hashes.read_bytes(), np.uint64)
    except (OSError, ValueError):
        return np.zeros(0, np.uint64)


def load_sample_count(state: Path, names: Sequence[str]) -> int:
    """Return how many samples devices had when their last run began; 0 if unknown."""
    total = 0
    for name in names:
        with suppress(OSError, ValueError):
            total += int(_get_sample_count_file(state, name).read_text(encoding="utf-8"))
    return total


def _get_sample_count_file(state: Path, name: str) -> Path:
    return NodeFiles(state, name).sample_count
