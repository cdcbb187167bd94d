"""Personal parameters learn alone by every algorithm, and go on with the same bits."""

from __future__ import annotations

from typing import Any, cast

import numpy as np
import pytest

from hierfl.algorithms import BUILT_IN_ALGORITHMS
from hierfl.algorithms.base import Step, count_local_steps
from hierfl.clients.personal import PersonalOptimizer
from hierfl.config import load_config
from hierfl.errors import CheckpointError
from hierfl.numerics.layout import Layout
from hierfl.planning.plan import make_plan, resolve_config
from tests.federation.toy import LAYOUT

OWN = Layout(("head.weight", "head.bias"), ((3, 4), (3,)))
TARGET = np.linspace(-0.3, 0.3, OWN.d, dtype=np.float32)


class Model:
    """A quadratic loss."""

    personal_layout = OWN

    def __init__(self) -> None:
        self.weights = np.zeros(OWN.d, np.float32)

    def personal(self) -> np.ndarray:
        return self.weights.copy()

    def set_personal(self, flat: np.ndarray) -> None:
        self.weights = flat.copy()

    def personal_gradient(self) -> np.ndarray:
        return self.weights - TARGET


def steps(
    own: PersonalOptimizer, model: Model, lr: float, local: int, first: int, count: int
) -> np.ndarray:
    for number in range(first, first + count):
        at = Step(1, "pi-1", 1 + number // 15, 1 + number % 15, np.float32(lr))
        for _ in range(local):
            own.step(at)
    return model.personal()


@pytest.mark.some(1)
@pytest.mark.parametrize("name", BUILT_IN_ALGORITHMS)
def test_a_device_learns_alone(name: str) -> None:
    config = resolve_config(load_config(None, [f"algorithm.name={name}"]))
    algorithm, lr = make_plan(config, LAYOUT, 0).algorithm, config.algorithm.lr
    assert lr is not None
    model = Model()
    own, local = PersonalOptimizer(cast(Any, model), algorithm), count_local_steps(algorithm)
    steps(own, model, lr, local, 0, 400)
    assert np.abs(model.weights - TARGET).mean() < 0.5 * np.abs(TARGET).mean()
    kept = {array: values.copy() for array, values in own.export_arrays().items()}
    after = steps(own, model, lr, local, 400, 20)
    other = PersonalOptimizer(cast(Any, again := Model()), algorithm)
    other.restore_arrays(kept)
    assert np.array_equal(steps(other, again, lr, local, 400, 20), after)
    with pytest.raises(CheckpointError, match="personal"):
        other.restore_arrays({})


@pytest.mark.parametrize("name", ["hier-sgd", "hier-fedavg"])
def test_each_gradient_decays_the_personal_parameters(name):
    sets = [f"algorithm.name={name}", "algorithm.weight_decay=2"]
    algorithm = make_plan(resolve_config(load_config(None, sets)), LAYOUT, 0).algorithm
    model = Model()
    model.weights = TARGET.copy()
    model.personal_gradient = lambda: np.zeros(OWN.d, np.float32)
    weights = steps(PersonalOptimizer(model, algorithm), model, 0.01, 5, 0, 6)
    np.testing.assert_allclose(weights, 0.98**30 * TARGET, atol=1e-6)
