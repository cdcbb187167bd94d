"""`local_optimizer: adam` takes the steps of PyTorch's Adam, unless the option is a subclass's."""

from __future__ import annotations

import functools

import numpy as np
import pytest
import torch

from hierfl.algorithms import BUILT_IN_ALGORITHMS
from hierfl.algorithms.base import Settings, Step
from hierfl.algorithms.local_optimizers import _warn_of_shared_option, add_missing_adam_state
from hierfl.checkpoint.state import Checkpoint, prefix_state_arrays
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


@pytest.mark.parametrize(
    ("default", "value"), [("sign", "sign"), ("sgd", "adam"), ("adam", "adam"), (False, True)]
)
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

    class OtherDefault(base):
        option_defaults = {"local_optimizer": "adam"}  # noqa: RUF012

    assert take_first_step(Proximal, local_optimizer="adam") == [0.5, -0.5]
    assert take_first_step(OtherDefault) == [0.5, -0.5]


def test_the_option_of_an_unrelated_algorithm_does_not_change_its_rate(name: str) -> None:
    config = load_config(None, ["algorithm.options.local_optimizer=adam"])
    unrelated = BUILT_IN_ALGORITHMS["hier-sgd"]
    assert get_default_lr(config, BUILT_IN_ALGORITHMS[name]) == 0.003
    assert get_default_lr(config, unrelated) == get_default_lr(load_config(None), unrelated)


def make_subclass(name: str, **members) -> type:
    """Return a subclass whose default is adam, and of which nothing has warned yet."""
    _warn_of_shared_option.cache_clear()
    members |= {"option_defaults": {"local_optimizer": "adam", "mu": 0.1}, "__module__": __name__}
    return type("Mine", (BUILT_IN_ALGORITHMS[name],), members)


def test_a_subclass_whose_code_reads_only_other_options_chooses_adam(name: str, caplog) -> None:
    class Proximal(make_subclass(name)):
        def accumulate_local_step(self, state, gradient, at):
            """Leave local_optimizer to the base class."""
            return super().accumulate_local_step(state, gradient + self.options["mu"], at)

    assert take_first_step(Proximal) == [0.5, -0.5] and not caplog.text
    config = load_config(None, ["algorithm.options.local_optimizer=adam"])
    assert get_default_lr(config, Proximal) == 0.003


KEY = "local_optimizer"


def choose_optimizer(local_optimizer, **others):
    return local_optimizer


READERS = {
    "constant": lambda self: self.options[KEY],
    "function": lambda self: choose_optimizer(**self.options),
    "inner function": lambda self: lambda: self.options.get("local_optimizer"),
    "property": property(lambda self: self.options[KEY]),
    "cached property": functools.cached_property(lambda self: self.options[KEY]),
    "cache": functools.cache(lambda self: self.options[KEY]),
    "decorator": torch.no_grad()(lambda self: self.options[KEY]),
    "static method": staticmethod(lambda options: options[KEY]),
}


@pytest.mark.parametrize("reader", READERS)
def test_sgd_in_spite_of_adam_is_warned_of_once(name: str, reader: str, caplog) -> None:
    own = make_subclass(name, read=READERS[reader])
    assert take_first_step(own) == take_first_step(own) == [2, -1]
    assert caplog.text.count("steps of SGD. If the option is your own, rename it") == 1


def test_a_subclass_with_its_own_option_and_steps_gets_no_warning(name: str, caplog) -> None:
    def step(self, state, gradient, at):
        return state["momentum"] + gradient * (self.options["local_optimizer"] == "adam")

    assert take_first_step(make_subclass(name, accumulate_local_step=step)) == [4, -2]
    assert not caplog.text


@pytest.mark.parametrize(
    "read",
    [lambda given: given.get("LOCAL_OPTIMIZER".lower()), dict, lambda given: given.items()],
    ids=["computed name", "copy", "items"],
)
def test_a_read_without_the_name_is_warned_of(name: str, read, caplog) -> None:
    class Hidden(make_subclass(name)):
        def device_state(self):
            read(self.options)
            return super().device_state()

    assert take_first_step(Hidden) == [0.5, -0.5] and "takes steps of Adam" in caplog.text


def test_the_checkpoint_that_0_6_0_made_with_sgd_is_kept(name: str, caplog) -> None:
    arguments = Layout(("w",), ((2,),)), Settings()
    of_sgd = BUILT_IN_ALGORITHMS[name](*arguments).device_state()
    stored = prefix_state_arrays({key: array + 1 for key, array in of_sgd.items()})
    mine = make_subclass(name)(*arguments)
    checkpoint = Checkpoint("run", 1, add_missing_adam_state(mine, stored), {})
    state = checkpoint.get_algorithm_state(mine.device_state())
    assert all((array == (key in of_sgd)).all() for key, array in state.items())
    assert "It goes on with Adam" in caplog.text
