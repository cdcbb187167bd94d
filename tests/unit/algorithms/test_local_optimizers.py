"""`local_optimizer: adam` takes the steps of PyTorch's Adam, unless the option is a subclass's."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from hierfl.algorithms import BUILT_IN_ALGORITHMS
from hierfl.algorithms.base import Settings, Step
from hierfl.config import load_config
from hierfl.errors import ConfigError
from hierfl.numerics.layout import Layout
from hierfl.planning.plan import get_default_lr, resolve_config, takes_even_steps

pytestmark = pytest.mark.parametrize("name", ["ef-fedavg", "hier-fedavg"])


def test_local_steps_are_those_of_pytorch(name: str) -> None:
    settings = Settings(momentum=0.8, options={"local_optimizer": "adam"})
    algorithm = BUILT_IN_ALGORITHMS[name](Layout(("w",), ((9,),)), settings)
    state = algorithm.device_state()
    weights = np.zeros(9, np.float32)
    expected = torch.zeros(9)
    adam = torch.optim.Adam([expected], 0.01, (0.8, 0.99))
    for gradient in np.random.default_rng(1).standard_normal((30, 9), np.float32):
        algorithm.local_step(state, weights, gradient, Step(0, "a", 1, 1, np.float32(0.01)))
        expected.grad = torch.from_numpy(gradient)
        adam.step()
    np.testing.assert_allclose(weights, expected.numpy(), atol=1e-6)


def test_adam_has_its_own_default_rate_and_other_names_are_refused(name: str) -> None:
    def resolve(optimizer: str):
        sets = [f"algorithm.name={name}", f"algorithm.options.local_optimizer={optimizer}"]
        return resolve_config(load_config(None, sets)).algorithm

    assert resolve("adam").lr == 0.003 and resolve("sgd").lr >= 0.1
    with pytest.raises(ConfigError, match="local_optimizer: should be sgd or adam"):
        resolve("lion")


def take_first_step(algorithm_type, **options) -> list[float]:
    """Return the step for the gradient (4, -2) at the rate 0.5; Adam's step is (0.5, -0.5)."""
    algorithm = algorithm_type(Layout(("w",), ((2,),)), Settings(momentum=0, options=options))
    at = Step(0, "a", 1, 1, np.float32(0.5))
    step = algorithm.accumulate_local_step(algorithm.device_state(), np.float32([4, -2]), at)
    return step.round(4).tolist()


@pytest.mark.parametrize(("default", "value"), [("sign", "sign"), ("adam", "sgd"), (False, True)])
def test_a_subclass_keeps_its_own_option_of_that_name(name: str, default, value) -> None:
    class Own(BUILT_IN_ALGORITHMS[name]):
        option_defaults = {"local_optimizer": default}  # noqa: RUF012

        def __init__(self, layout, settings):
            super().__init__(layout, settings)
            self._local_optimizer = self.options["local_optimizer"]

        def accumulate_local_step(self, state, gradient, at):
            assert self._local_optimizer == value and "momentum" in state
            return super().accumulate_local_step(state, 3 * gradient, at)

    assert take_first_step(Own, local_optimizer=value) == [6, -3]
    config = load_config(None, [f"algorithm.options.local_optimizer={value}"])
    assert get_default_lr(config, Own) == Own.lr["default"] and not takes_even_steps(config, Own)


def test_subclasses_without_such_an_option_get_the_built_in_adam(name: str) -> None:
    base = BUILT_IN_ALGORITHMS[name]

    class Proximal(base):
        option_defaults = {**base.option_defaults, "mu": 0.1}  # noqa: RUF012

        def adjust_gradient(self, state, gradient, weights, start, at):
            return gradient + self.options["mu"] * (weights - start)

    assert take_first_step(Proximal, local_optimizer="adam") == [0.5, -0.5]


def test_the_option_of_an_unrelated_algorithm_does_not_change_its_rate(name: str) -> None:
    config = load_config(None, ["algorithm.options.local_optimizer=adam"])
    unrelated = BUILT_IN_ALGORITHMS["hier-sgd"]
    assert get_default_lr(config, BUILT_IN_ALGORITHMS[name]) == 0.003
    assert get_default_lr(config, unrelated) == get_default_lr(load_config(None), unrelated)


@pytest.mark.parametrize(("value", "step"), [("adam", [0.5, -0.5]), ("sign", [2, -1])])
def test_a_subclass_can_declare_the_built_in_adam_as_its_default(name: str, value, step) -> None:
    class Declaring(BUILT_IN_ALGORITHMS[name]):
        option_defaults = {"local_optimizer": value}  # noqa: RUF012

    class Derived(Declaring):
        option_defaults = {"mu": 0.1}  # noqa: RUF012

    assert take_first_step(Derived) == step
    assert (get_default_lr(load_config(None), Derived) == 0.003) == (value == "adam")


def test_an_adam_of_a_subclass_works_unless_it_takes_the_built_in_steps_too(name: str) -> None:
    class Own(BUILT_IN_ALGORITHMS[name]):
        option_defaults = {"local_optimizer": "adam"}  # noqa: RUF012

        def accumulate_local_step(self, state, gradient, at):
            if gradient[0] > 4:
                return super().accumulate_local_step(state, gradient, at)
            return np.sign(gradient)

    assert take_first_step(Own) == [1, -1]
    algorithm = Own(Layout(("w",), ((1,),)), Settings())
    at = Step(0, "a", 1, 1, np.float32(0.5))
    with pytest.raises(ConfigError, match="adam can mean either optimizer"):
        algorithm.accumulate_local_step(algorithm.device_state(), np.float32([5]), at)
