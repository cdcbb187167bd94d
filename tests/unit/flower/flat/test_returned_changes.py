"""`OneBit` with apps whose nodes return the change of the model, as in SCAFFOLD."""

from __future__ import annotations

import numpy as np
from flwr.app import ArrayRecord
from flwr.serverapp.strategy import FedAvg

from hierfl.flower import OneBit
from hierfl.flower.wire import ONEBIT_RECORD_KEY
from tests.unit.flower.flat.federation import federate

FIRST, DIRECTION = np.random.default_rng(0).standard_normal((2, 40, 100), np.float32)
TARGET = FIRST + 0.2 * DIRECTION


class AddsChanges(FedAvg):
    def configure_train(self, server_round, arrays, config, grid):
        (self.model,) = arrays.to_numpy_ndarrays()
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        change, metrics = super().aggregate_train(server_round, replies)
        return ArrayRecord([self.model + change.to_numpy_ndarrays()[0]]), metrics


def step(arrays, node):
    return [0.1 * (TARGET - arrays[0])]


def measure_error(strategy, mods=()) -> float:
    (model,) = federate(strategy, [FIRST], step, mods)
    return float(np.linalg.norm(model - TARGET))


def test_changes_take_one_bit_and_train_as_well_as_float32() -> None:
    sizes = []

    def note_size(message, context, call_next):
        reply = call_next(message, context)
        sizes.append(len(reply.content[ONEBIT_RECORD_KEY]["update"]))
        return reply

    ours = measure_error(OneBit(AddsChanges(fraction_evaluate=0)), [note_size])
    assert ours < 1.1 * measure_error(AddsChanges(fraction_evaluate=0))
    assert max(sizes[4:]) < 1.1 * FIRST.size / 8


def test_a_server_that_ignores_the_flag_gets_differences_from_its_model() -> None:
    def drop_flag(message, context, call_next):
        assert "takes_changes" not in message.content[ONEBIT_RECORD_KEY]
        reply = call_next(message, context)
        del reply.content[ONEBIT_RECORD_KEY]["is_change"]
        return reply

    ours = measure_error(OneBit(AddsChanges(fraction_evaluate=0)), [drop_flag])
    assert ours < np.linalg.norm(FIRST - TARGET)
