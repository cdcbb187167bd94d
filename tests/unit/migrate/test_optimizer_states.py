"""A user's algorithm goes on from a stored run that had the other built-in optimizer."""

from __future__ import annotations

import io
import zlib

import numpy as np
import pytest

from hierfl.algorithms.base import Settings
from hierfl.algorithms.ef_fedavg import EFFedAvg
from hierfl.checkpoint.state import (
    Checkpoint,
    prefix_state_arrays,
    read_checkpoint,
    serialize_checkpoint,
)
from hierfl.migrate.optimizer_states import migrate_optimizer_states
from hierfl.numerics.layout import Layout

LAYOUT = Layout(("w",), ((2,),))
OWN = {"algorithm.name": "mine:Declaring"}
PERSONAL = {"personal.device.first": 1, "personal.device.second": 2, "personal.device.steps": 3}


class Declaring(EFFedAvg):
    option_defaults = {"local_optimizer": "own"}  # noqa: RUF012


def open_as_format(checkpoint, number):
    _, _, *parts = serialize_checkpoint(checkpoint)
    body = b"".join(parts)
    checksum = zlib.crc32(body).to_bytes(4, "little")
    return read_checkpoint(io.BytesIO(b"hierfl checkpoint %d\n" % number + checksum + body))


def test_a_checkpoint_of_adam_opens_for_both_optimizers() -> None:
    with_adam = EFFedAvg(LAYOUT, Settings(options={"local_optimizer": "adam"}))
    stored = with_adam.device_state() | {"first": np.float32([3, -1])}
    checkpoint = Checkpoint("run", 1, prefix_state_arrays(stored), {}, OWN)
    opened = open_as_format(checkpoint, 3)
    state = opened.get_algorithm_state(Declaring(LAYOUT, Settings()).device_state())
    assert state["momentum"].tolist() == [3, -1]
    assert opened.get_algorithm_state(with_adam.device_state())["first"].tolist() == [3, -1]


def test_a_checkpoint_of_sgd_opens_for_adam() -> None:
    migrated = migrate_optimizer_states({"state.momentum": np.float32([3, -1])}, OWN, 3)
    assert migrated["state.second"].tolist() == [0, 0] and migrated["state.steps"] == 0


def test_personal_parameters_get_a_momentum_unless_they_have_one() -> None:
    assert migrate_optimizer_states(PERSONAL, OWN, 3)["personal.device.momentum"] == 1
    with_momentum = PERSONAL | {"personal.device.momentum": 4}
    assert migrate_optimizer_states(with_momentum, OWN, 3).items() >= with_momentum.items()


@pytest.mark.parametrize("name", ["hier-fedavg", "ef-fedavg", "mine:Declaring"])
def test_a_momentum_of_format_4_goes_on_without_a_bias(name: str) -> None:
    algorithm = EFFedAvg(LAYOUT, Settings())
    stored = {"residual": np.float32([1, 2]), "momentum": np.float32([3, -1])}
    checkpoint = Checkpoint("run", 1, prefix_state_arrays(stored), {}, {"algorithm.name": name})
    opened = open_as_format(checkpoint, 4)
    state = opened.get_algorithm_state(algorithm.device_state())
    assert state["momentum"].tolist() == [3, -1] and state["momentum_bias"].tolist() == [0]


@pytest.mark.parametrize(("name", "stored_format"), [("ef-fedavg", 3), ("mine:Declaring", 4)])
def test_other_checkpoints_are_unchanged(name: str, stored_format: int) -> None:
    assert migrate_optimizer_states(PERSONAL, {"algorithm.name": name}, stored_format) == PERSONAL
