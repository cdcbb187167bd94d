"""`Compressed` moves no value by more than an eighth of its array's last change."""

from dataclasses import replace
from itertools import product

import numpy as np
import pytest
from flwr.server.strategy import FedAvg as OlderFedAvg
from hypothesis import given, settings
from hypothesis import strategies as st
from threadpoolctl import threadpool_limits

from benchmarks.flower_compression import onebit
from hierfl.errors import ConfigError
from hierfl.flower import Compressed, start_server
from hierfl.flower.compression.bounded_end import BoundedServerEnd
from tests.support.suite.effort import cases
from tests.unit.flower.compression.federation import Federation, draw, rms
from tests.unit.flower.compression.training import LAYOUTS, REGRESSIONS, compare

PATTERNS = {
    "normal": lambda rng, shape: rng.normal(size=shape),
    "heavy tails": lambda rng, shape: rng.standard_cauchy(shape).clip(-300, 300),
    "sparse": lambda rng, shape: rng.normal(size=shape) * (rng.random(shape) < 0.01),
    "signs": lambda rng, shape: rng.choice([-1.0, 1.0], shape),
    "positive": lambda rng, shape: rng.lognormal(size=shape),
    "far from zero": lambda rng, shape: 100 + rng.normal(size=shape),
    "unscaled": lambda rng, shape: rng.normal(size=shape) * 10 ** rng.uniform(-3, 1, shape[-1]),
}


@settings(max_examples=cases(60), deadline=None)
@given(
    seed=st.integers(0, 2**32),
    shape=st.sampled_from([(40, 30), (2500,), (9, 16, 3, 3)]),
    dtype=st.sampled_from(["f2", "f4", "f8"]),
    start=st.sampled_from([*PATTERNS]),
    moves=st.lists(
        st.tuples(st.sampled_from([*PATTERNS]), st.floats(-7, 0.5)), min_size=4, max_size=7
    ),
    has_own_models=st.booleans(),
)
def test_each_value_is_within_the_bound_in_both_directions(
    seed, shape, dtype, start, moves, has_own_models
):
    rng = np.random.default_rng(seed)
    returned = {}

    def fit(index, arrays):
        returned[index] = (arrays[0] + 10**power * PATTERNS[move](rng, shape)).astype(dtype)
        return [returned[index]]

    federation = Federation(fit, end_class=BoundedServerEnd)
    models = earlier = [PATTERNS[start](rng, shape).astype(dtype)] * 2
    for move, power in moves:  # noqa: B007
        replies = federation.exchange({index: [models[index]] for index in (0, 1)})
        for index, (reply,) in enumerate(replies):
            sent = models[index].astype(float)
            seen = federation.seen[index][0].astype(float)
            last_digits = {"f2": 2**-10, "f4": 2**-15, "f8": 2**-44}[dtype]
            slack = last_digits * np.maximum(np.abs(sent), np.abs(reply))
            # An array that has not changed keeps the error that it had.
            if not np.allclose(sent, earlier[index], rtol=last_digits, atol=0):
                assert (np.abs(seen - sent) <= rms(sent - earlier[index]) / 8 + slack).all()
            # The server adds the update to its exact model, which undoes the request's error.
            bound = rms(returned[index] - seen) / 8 + np.abs(seen - sent)
            assert (np.abs(reply.astype(float) - returned[index]) <= bound + slack).all()
        earlier = models
        models = [reply for (reply,) in replies]
        if not has_own_models:
            models = [models[0] / 2 + models[1] / 2] * 2


def test_a_sample_that_overstates_the_change_does_not_loosen_the_bound():
    federation = Federation(lambda index, arrays: arrays, 30, end_class=BoundedServerEnd)
    models = {index: [draw(index, (200, 100))] for index in range(30)}
    federation.exchange(models)
    for (model,) in models.values():
        model[0, 0] += 1
    federation.exchange(models)
    for index, (model,) in models.items():
        assert 0 < np.abs(federation.seen[index][0] - model).max() <= model.size**-0.5 / 8


def test_a_steady_training_takes_a_fifth_of_the_bytes_and_its_errors_do_not_add_up():
    update = draw(1, (200, 100)) / 100
    federation = Federation(
        lambda index, arrays: [arrays[0] + update], 1, end_class=BoundedServerEnd
    )
    model = first = draw(0, update.shape)
    for _ in range(30):
        ((model,),) = federation.exchange([model])
    assert rms(model - first - 30 * update) < rms(update) / 16
    assert sum(map(federation.count_bytes, ("up", "down"))) < 60 * model.nbytes / 5


@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize("mask", [-1e4, -1e9, -np.inf])
def test_a_mask_does_not_blur_the_values_beside_it(mask, dtype):
    is_allowed = draw(0) > -0.5

    def learn(index, arrays):
        return [np.where(is_allowed, (arrays[0] + draw(1)) / 2, mask)]

    federation = Federation(learn, 1, end_class=BoundedServerEnd)
    table = [np.where(is_allowed, 0, mask).astype(dtype)]
    for _ in range(12):
        (table,) = federation.exchange(table)
    assert np.abs(federation.seen[0][0] - draw(1))[is_allowed].max() < 0.003


def test_a_frozen_array_is_sent_once_although_a_mean_changes_its_last_digits():
    federation = Federation(lambda index, arrays: arrays, 1, end_class=BoundedServerEnd)
    for number in range(5):
        federation.exchange([draw(0) * np.float32(1 + number * 2e-7)])
    assert federation.count_bytes("down") < draw(0).nbytes


@pytest.mark.medium
@pytest.mark.parametrize(
    ("name", "layout"),
    [*product(REGRESSIONS, LAYOUTS[:1]), *product(["ten steps, skewed"], LAYOUTS[1:])],
)
def test_a_linear_regression_ends_near_the_plain_one(name, layout):
    # With sampled nodes, the model keeps jumping by up to the skew, 0.3, so the steps do not fall.
    limit = 0.3 / 16 if layout == "sampled" else 0.005
    with threadpool_limits(1):
        assert compare(REGRESSIONS[name], layout, end_class=BoundedServerEnd)[0] < limit


def test_both_options_together_are_refused():
    with pytest.raises(ConfigError, match="cannot be combined with one_bit"):
        start_server(server_address="127.0.0.1:0", compress=True, one_bit=True)


def test_an_older_strategy_cannot_be_given_a_codec_without_a_bound():
    with pytest.raises(TypeError, match="codec"):
        Compressed(OlderFedAvg(), codec="sign")


@pytest.mark.medium
def test_an_autoencoder_is_as_good_as_without_compression():
    setting = replace(onebit.SETTINGS["wide-encoder"], rounds=5)
    plain_error, plain_bytes = onebit.run(setting, "float32", 0)[5]
    error, sent_bytes = onebit.run(setting, "compress", 0)[5]
    assert error < 1.05 * plain_error and sent_bytes < plain_bytes / 4
