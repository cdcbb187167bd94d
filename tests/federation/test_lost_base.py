"""A device whose checkpoint is spoiled during a round gets the whole model: no bit changes."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from hierfl.algorithms.base import Step
from hierfl.checkpoint.state import seek_array
from hierfl.checkpoint.store import CheckpointStore
from hierfl.link import link_pb2 as pb
from hierfl.protocol.vectors import hash_model
from tests.federation.toy import toy

SETS = ["algorithm.rounds=4", "algorithm.edge_steps=3"]


def overwrite(file: Path, at: int, data: bytes) -> None:
    with file.open("r+b") as content:
        content.seek(at)
        content.write(data)


def flip_byte(file: Path) -> None:
    with file.open("r+b") as content:
        seek_array(content, "base")
        content.seek(33, os.SEEK_CUR)
        (byte,) = content.read(1)
        content.seek(-1, os.SEEK_CUR)
        content.write(bytes([byte ^ 1]))


def file_to_folder(file: Path) -> None:
    file.unlink()
    file.mkdir()


SPOILS: dict[str, Callable[[Path], object]] = {
    "removed": Path.unlink,
    "folder removed": lambda file: shutil.rmtree(file.parent),
    "empty": lambda file: file.write_bytes(b""),
    "cut off": lambda file: file.write_bytes(file.read_bytes()[:-180]),
    "text": lambda file: file.write_bytes(b"hello " * 300),
    "size of its head": lambda file: overwrite(file, 52, b"\xff" * 8),
    "a byte of the base": flip_byte,
    "a folder": file_to_folder,
}


@pytest.mark.some(2)
@pytest.mark.parametrize("how", SPOILS)
def test_a_run_recovers_from_a_corrupt_checkpoint(
    how: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    undisturbed, spoiled = toy(SETS), toy(SETS)
    undisturbed.run()
    device = spoiled.devices["east-0"]
    device._store = CheckpointStore(tmp_path, "east-0")
    device.join_run("run")
    ballot = device.replica.compute_ballot

    def spoil(at: Step, last: bool) -> pb.Ballot:
        if (at.round, at.step) == (2, 3):
            SPOILS[how](tmp_path / "run" / "east-0.2.state")
        return ballot(at, last)

    device.replica.compute_ballot = spoil  # type: ignore[method-assign]
    _, faults = spoiled.run()
    assert "east-0 needs the whole model: " in caplog.text
    assert faults.lost == 1
    final = hash_model(undisturbed.strategy.base)
    assert {device.replica.hash for device in spoiled.devices.values()} == {final}
    assert hash_model(spoiled.strategy.base) == final
