"""`OneBit` keeps the statistics of a batch norm exact, although its arrays have no names."""

from __future__ import annotations

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from hierfl.flower import OneBit
from hierfl.flower.wire import ONEBIT_RECORD_KEY
from tests.unit.flower.flat.federation import federate

SPREADS = np.array([500, 30, 4, 1, 0.1, 0.02], np.float32)
FIRST = [np.zeros(6, "f4"), np.ones(6, "f4"), np.ones((6, 400), "f4")]


def move_statistics(arrays, node):
    mean, variance, kernel = arrays
    return [0.7 * mean + node * SPREADS, 0.7 * variance + 0.3 * SPREADS**2, 0.99 * kernel]


def forget_state(message, context, call_next):
    if message.content["config"]["server-round"] == 7:
        context.state.clear()
    return call_next(message, context)


@pytest.mark.parametrize("mods", [[], [forget_state]], ids=["changes", "whole-model"])
def test_means_and_variances_are_those_of_flower(mods) -> None:
    plain = federate(FedAvg(fraction_evaluate=0), FIRST, move_statistics)
    ours = federate(OneBit(FedAvg(fraction_evaluate=0)), FIRST, move_statistics, mods)
    np.testing.assert_array_equal(ours[:2], plain[:2])


def test_a_node_that_ignores_the_exact_vectors_takes_part() -> None:
    def drop_keys(message, context, call_next):
        record = message.content[ONEBIT_RECORD_KEY]
        del record["exact"], record["exact_names"]
        return call_next(message, context)

    ours = federate(OneBit(FedAvg(fraction_evaluate=0)), FIRST, move_statistics, [drop_keys])
    assert ours[2].mean() == pytest.approx(0.99**12, abs=0.01)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:__array__ implementation doesn't accept a copy keyword")
def test_a_keras_model_with_batch_norm_learns(monkeypatch, tmp_path) -> None:
    monkeypatch.setenv("KERAS_BACKEND", "torch")
    monkeypatch.setenv("KERAS_HOME", str(tmp_path))
    keras = pytest.importorskip("keras")
    keras.utils.set_random_seed(1)
    layers = keras.layers
    norm = layers.BatchNormalization(momentum=0.9)
    model = keras.Sequential(
        [keras.Input((6,)), norm, layers.Dense(256, "relu"), layers.Dense(2, "softmax")]
    )
    model.compile("adam", "sparse_categorical_crossentropy")
    readings = np.random.default_rng(0).standard_normal((3, 256, 6), np.float32)
    labels = (readings.sum(2) > 0).astype(int)
    lowest_variances = []

    def fit(arrays, node):
        lowest_variances.append(arrays[3].min())
        model.set_weights(arrays)
        model.fit(readings[node] * SPREADS, labels[node], verbose=0)
        return model.get_weights()

    model.set_weights(federate(OneBit(FedAvg(fraction_evaluate=0)), model.get_weights(), fit))
    assert len(lowest_variances) == 24 and min(lowest_variances) > 0
    assert (model.predict(readings[0] * SPREADS, verbose=0).argmax(1) == labels[0]).mean() > 0.9
