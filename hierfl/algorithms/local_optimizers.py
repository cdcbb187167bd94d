"""The optimizers with which a device takes local steps between two ballots.

With the gradient g of the n-th step, the weights move by minus

    sgd:    lr m,                                                   m <- b1 m + (1 - b1) g
    adam:   lr m / (1 - b1^n) / (sqrt(v / (1 - b2^n)) + epsilon),   v <- b2 v + (1 - b2) g^2

Adam follows Kingma and Ba 2015 (arXiv 1412.6980). A device keeps m, v and n for the whole run.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any

import numpy as np

from hierfl.algorithms import options
from hierfl.algorithms.base import Algorithm, State
from hierfl.algorithms.mean import update_momentum

log = logging.getLogger(__name__)

OPTIMIZER_OPTION = "local_optimizer"
"""The key of `algorithm.options` that chooses the optimizer."""

OPTIMIZER_NAMES = ("sgd", "adam")

ADAM_LR = 0.003
"""The default learning rate with `adam`."""

ADAM_EPSILON = np.float32(1e-8)


@dataclass(frozen=True)
class LocalSGD:
    """SGD with the momentum `beta`."""

    beta: float

    def make_state(self, d: int) -> State:
        """Return a zero momentum, float32[d]."""
        return {"momentum": np.zeros(d, np.float32)}

    def compute_step(self, state: State, gradient: np.ndarray, lr: np.float32) -> np.ndarray:
        """Update the state, and return what is subtracted from the weights, float32[d]."""
        update_momentum(state["momentum"], gradient, self.beta)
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
        step = lr * np.float32(1 / (1 - self.beta_1**steps)) * state["first"]
        step /= scale
        return step


def uses_local_adam(algorithm_type: type[Algorithm], given: Mapping[str, Any]) -> bool:
    """Return whether `algorithm.options` choose the built-in Adam."""
    return given.get(OPTIMIZER_OPTION) == "adam" and _has_built_in_option(algorithm_type)


def make_local_optimizer(algorithm: Algorithm) -> LocalSGD | LocalAdam:
    """Return the optimizer that an algorithm's options name, with its momentum as b1.

    A subclass that declares `local_optimizer` in its `option_defaults` owns the option, and the
    optimizer is then SGD.

    Raises:
        ConfigError: if there is no such optimizer.
    """
    momentum = algorithm.settings.momentum
    name = algorithm.options[OPTIMIZER_OPTION]
    if not _has_built_in_option(type(algorithm)):
        if name == "adam":  # the subclass's author may expect the built-in Adam
            _warn_of_own_option(type(algorithm).__name__)
        return LocalSGD(momentum)
    options.check_choice(OPTIMIZER_OPTION, name, OPTIMIZER_NAMES)
    if name == "sgd":
        return LocalSGD(momentum)
    return LocalAdam(momentum)


def _has_built_in_option(algorithm_type: type[Algorithm]) -> bool:
    """Return whether `local_optimizer` is hierfl's own option, and not a subclass's option."""
    is_declared = any(
        OPTIMIZER_OPTION in vars(ancestor).get("option_defaults", {})
        for ancestor in algorithm_type.__mro__
    )
    return OPTIMIZER_OPTION in algorithm_type._replaceable_option_defaults and not is_declared


@cache  # once in a process
def _warn_of_own_option(algorithm_name: str) -> None:
    log.warning(
        "%s declares the option local_optimizer, so its base class takes steps of SGD, also with "
        "the value adam. If the option is your own, rename it. For the built-in Adam, remove it "
        "from option_defaults, and set algorithm.options.local_optimizer: adam.",
        algorithm_name,
    )
