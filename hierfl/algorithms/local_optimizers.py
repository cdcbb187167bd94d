"""The optimizers with which a device takes local steps between two ballots.

With the gradient g of the n-th step, the weights move by minus

    sgd:    lr m,                                                   m <- b1 m + (1 - b1) g
    adam:   lr m / (1 - b1^n) / (sqrt(v / (1 - b2^n)) + epsilon),   v <- b2 v + (1 - b2) g^2

Adam follows Kingma and Ba 2015 (arXiv 1412.6980). A device keeps m, v and n until it misses a
round. After that, SGD divides m by 1 - b1^n as Adam does, or a rarely sampled device would take
only the short first steps of a new momentum. The run's first momentum is that of PyTorch's SGD.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, override

import numpy as np

from hierfl.algorithms import options
from hierfl.algorithms.base import Algorithm, State, collect_option_defaults
from hierfl.algorithms.mean import update_momentum
from hierfl.errors import ConfigError

OPTIMIZER_OPTION = "local_optimizer"
"""The key of `algorithm.options` that chooses the optimizer."""

OPTIMIZER_NAMES = ("sgd", "adam")

_OPTIMIZER_METHODS = ("device_state", "accumulate_local_step", "local_step")
"""A subclass that has an Adam of its own overrides one of these."""

ADAM_LR = 0.003
"""The default learning rate with `adam`."""

ADAM_EPSILON = np.float32(1e-8)

MOMENTUM_BIAS = "momentum_bias"
"""The name of b1^n in the state of SGD, float32[1]; it is 0 until the device misses a round."""


@dataclass(frozen=True)
class LocalSGD:
    """SGD with the momentum `beta`."""

    beta: float

    def make_state(self, d: int) -> State:
        """Return a zero momentum, float32[d], and its `MOMENTUM_BIAS`."""
        return {"momentum": np.zeros(d, np.float32), MOMENTUM_BIAS: np.zeros(1, np.float32)}

    def compute_step(self, state: State, gradient: np.ndarray, lr: np.float32) -> np.ndarray:
        """Update the state, and return what is subtracted from the weights, float32[d]."""
        update_momentum(state["momentum"], gradient, self.beta)
        if corrects_momentum_bias(state):
            state[MOMENTUM_BIAS] *= np.float32(self.beta)
            lr = np.float32(lr / (1 - float(state[MOMENTUM_BIAS][0])))
        return lr * state["momentum"]


@dataclass(frozen=True)
class LocalAdam:
    """Adam with the decay rates `beta_1` and `beta_2` of its two moments."""

    beta_1: float
    beta_2: float = 0.99

    def make_state(self, d: int) -> State:
        """Return zero moments, float32[d] each, and the number of steps, int64[1]."""
        moments = {name: np.zeros(d, np.float32) for name in ("first", "second")}
        return {**moments, "steps": np.zeros(1, np.int64)}

    def compute_step(self, state: State, gradient: np.ndarray, lr: np.float32) -> np.ndarray:
        """Update the state, and return what is subtracted from the weights, float32[d]."""
        state["steps"] += 1
        steps = float(state["steps"][0])
        update_momentum(state["first"], gradient, self.beta_1)
        update_momentum(state["second"], gradient * gradient, self.beta_2)
        scale = (state["second"] * np.float32(1 / (1 - self.beta_2**steps))) ** 0.5
        scale += ADAM_EPSILON
        step: np.ndarray = lr * np.float32(1 / (1 - self.beta_1**steps)) * state["first"]
        step /= scale
        return step


@dataclass(frozen=True)
class _AmbiguousOptimizer(LocalSGD):
    """The optimizer of a subclass whose option `local_optimizer: adam` may mean its own Adam."""

    algorithm_name: str

    @override
    def compute_step(self, state: State, gradient: np.ndarray, lr: np.float32) -> np.ndarray:
        """Raise ConfigError: a subclass that has its own Adam does not need this step."""
        raise ConfigError(
            f"{options.OPTIONS_CONFIG_KEY}.{OPTIMIZER_OPTION}",
            f"{self.algorithm_name} declares this option and has steps or state of its own, but "
            "also takes its base class's steps, so adam can mean either optimizer",
            "For the built-in Adam, remove the key from option_defaults, and set it in the "
            "topology. If the option is your own, rename it.",
        )


def restart_local_optimizer(optimizer: LocalSGD | LocalAdam, state: State) -> None:
    """Make an optimizer's part of a device's state new, in place."""
    for name in optimizer.make_state(0).keys() & state.keys():
        state[name][:] = 1 if name == MOMENTUM_BIAS else 0


def corrects_momentum_bias(state: State) -> bool:
    """Return whether a device's steps of SGD have their full size although its momentum is new."""
    return MOMENTUM_BIAS in state and float(state[MOMENTUM_BIAS][0]) > 0  # subclasses may lack it


def uses_local_adam(algorithm_type: type[Algorithm], given: Mapping[str, Any]) -> bool:
    """Return whether `algorithm.options` and their defaults choose the built-in Adam."""
    if OPTIMIZER_OPTION not in algorithm_type._replaceable_option_defaults:
        return False
    name = {**collect_option_defaults(algorithm_type), **given}[OPTIMIZER_OPTION]
    if _declares_option(algorithm_type) and _overrides(algorithm_type, *_OPTIMIZER_METHODS):
        return False
    return bool(name == "adam")


def make_local_optimizer(algorithm: Algorithm) -> LocalSGD | LocalAdam:
    """Return the optimizer that an algorithm's options name, with its momentum as b1.

    A subclass that declares `local_optimizer` in its `option_defaults` can give it values of its
    own, for which the optimizer is SGD.

    Raises:
        ConfigError: if there is no such optimizer.
    """
    algorithm_type = type(algorithm)
    momentum = algorithm.settings.momentum
    name = algorithm.options[OPTIMIZER_OPTION]
    if not _declares_option(algorithm_type):
        options.check_choice(OPTIMIZER_OPTION, name, OPTIMIZER_NAMES)
    if uses_local_adam(algorithm_type, algorithm.options):
        return LocalAdam(momentum)
    if name == "adam":
        return _AmbiguousOptimizer(momentum, algorithm_type.__name__)
    return LocalSGD(momentum)


def takes_sgd_steps(algorithm: Algorithm, optimizer: LocalSGD | LocalAdam) -> bool:
    """Return whether an algorithm's local steps are those of the built-in SGD."""
    is_replaced = _overrides(type(algorithm), "accumulate_local_step")
    return isinstance(optimizer, LocalSGD) and not is_replaced


def _declares_option(algorithm_type: type[Algorithm]) -> bool:
    return any(
        OPTIMIZER_OPTION in vars(ancestor).get("option_defaults", {})
        for ancestor in algorithm_type.__mro__
    )


def _overrides(algorithm_type: type[Algorithm], *methods: str) -> bool:
    """Return whether a user's class among an algorithm's classes defines one of the methods."""
    return any(
        not ancestor.__module__.startswith("hierfl.") and vars(ancestor).keys() & methods
        for ancestor in algorithm_type.__mro__
    )
