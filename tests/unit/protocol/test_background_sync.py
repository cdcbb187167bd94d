"""Checkpoints that are synced while their round runs; tests/simulator has the power cuts."""

from __future__ import annotations

import errno
import os
import threading
from pathlib import Path

import numpy as np
import pytest

from hierfl.checkpoint.state import Checkpoint
from hierfl.checkpoint.store import RunCheckpoints
from hierfl.checkpoint.sync_rule import can_sync_in_background
from hierfl.clients.sum_history import MaskedSumHistory
from hierfl.config import load_config
from hierfl.errors import CheckpointError


def make_checkpoint(round_: int) -> Checkpoint:
    return Checkpoint("run", round_, {"base": np.full(3, round_, np.float32)}, {})


def list_stored_rounds(folder: Path) -> list[int]:
    """Return the rounds that another process would find."""
    return RunCheckpoints(folder, "east").list_valid_rounds()


@pytest.fixture
def files(tmp_path: Path) -> RunCheckpoints:
    files = RunCheckpoints(tmp_path, "east", syncs_in_background=True)
    for round_ in (1, 2):
        files.write(make_checkpoint(round_))
    files.wait_until_synced()
    return files


def test_older_checkpoints_stay_until_the_sync_ends(
    files: RunCheckpoints, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_end = threading.Event()
    monkeypatch.setattr(os, "fsync", lambda descriptor: may_end.wait(30))
    files.write(make_checkpoint(3))
    assert list_stored_rounds(tmp_path) == [1, 2]
    may_end.set()
    assert files.read(3) is not None
    assert list_stored_rounds(tmp_path) == [2, 3]


@pytest.mark.parametrize("round_", [1, 2, 3, 4])
def test_a_write_waits_on_request_or_out_of_order(
    files: RunCheckpoints, round_: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads = set()
    monkeypatch.setattr(os, "fsync", lambda descriptor: threads.add(threading.current_thread()))
    if round_ == 3:
        files.make_next_write_wait()
    files.write(make_checkpoint(round_))
    assert threads == {threading.current_thread()}


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
def test_a_failed_sync_is_reported(
    files: RunCheckpoints, code: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(descriptor: int) -> None:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "fsync", fail)
    monkeypatch.setattr("hierfl.process.retry.RETRY_TIMEOUT_S", 0.0)
    files.write(make_checkpoint(3))
    with pytest.raises(CheckpointError, match=rf"cannot write .*3\.state: {os.strerror(code)}"):
        files.write(make_checkpoint(4))
    assert sorted(path.name for path in tmp_path.iterdir()) == ["east.1.state", "east.2.state"]


def test_a_retry_writes_the_state_of_the_rounds_start(
    files: RunCheckpoints, monkeypatch: pytest.MonkeyPatch
) -> None:
    checkpoint = make_checkpoint(3)

    def train_and_fail_once(descriptor: int) -> None:
        checkpoint.arrays["base"][:] = 0
        monkeypatch.setattr(os, "fsync", lambda descriptor: None)
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", train_and_fail_once)
    files.write(checkpoint)
    files.wait_until_synced()
    assert files.read(3).arrays["base"].tolist() == [3, 3, 3]


def test_each_secure_sum_is_synced_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: sizes.append(os.fstat(descriptor).st_size))
    history = MaskedSumHistory(tmp_path / "sums")
    for step in (1, 2):
        history.record_sum((1, step), b"\x07")
        assert (tmp_path / "sums").stat().st_size in sizes


@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        ("seed=1", ["cloud", "east", "a"]),
        ("cloud.strategy=FedMedian", ["east", "a"]),
        ("edges=[{name: r, edges: [{name: east, devices: [a]}]}]", ["east", "a"]),
        ("quorum.devices=0.5", []),
        ("quorum.edges=0.5", []),
        ("cloud.min_edges=1", []),
        ("failover={after: 10}", []),
        ("repeat={every: 1h}", []),
        ("overlap.rounds=1", []),
        ("algorithm.round_time=2s", []),
        ("privacy={kind: secure-sum}", []),
    ],
)
def test_which_nodes_sync_in_the_background(setting: str, expected: list[str]) -> None:
    edges = "edges=[{name: east, devices: [a, b, c]}, {name: west, devices: 3}]"
    config = load_config(None, [edges, setting])
    assert [
        name for name in ("cloud", "east", "a") if can_sync_in_background(config, name)
    ] == expected
