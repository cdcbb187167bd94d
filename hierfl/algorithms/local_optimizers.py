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
from functools import cache, partial
from typing import Any

import numpy as np

from hierfl.algorithms import options
from hierfl.algorithms.base import Algorithm, State
from hierfl.algorithms.mean import update_momentum
from hierfl.algorithms.option_use import WatchedOptions, is_named_in_code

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

    The optimizer is SGD if the option `local_optimizer` belongs to a subclass, which means that the
    subclass declares the option and that its code reads the option. Where both the subclass and its
    base class may be meant by adam, a warning is logged.

    Raises:
        ConfigError: if there is no such optimizer.
    """
    algorithm_type = type(algorithm)
    momentum = algorithm.settings.momentum
    name = algorithm.options[OPTIMIZER_OPTION]
    if not _has_built_in_option(algorithm_type):
        if name == "adam" and _may_take_built_in_steps(algorithm_type):
            _warn_of_shared_option(algorithm_type.__name__, "SGD")
        return LocalSGD(momentum)
    options.check_choice(OPTIMIZER_OPTION, name, OPTIMIZER_NAMES)
    if name == "sgd":
        return LocalSGD(momentum)
    if _list_declared_defaults(algorithm_type):
        warn = partial(_warn_of_shared_option, algorithm_type.__name__, "Adam")
        algorithm.options = WatchedOptions(algorithm.options, OPTIMIZER_OPTION, warn)
    return LocalAdam(momentum)


def add_missing_adam_state(algorithm: Algorithm, stored: Mapping[str, np.ndarray]) -> State:
    """Return a checkpoint's arrays, with a new state of Adam where 0.6.0 wrongly stored SGD's.

    The device would otherwise lose its whole checkpoint, with its personal parameters.
    """
    added: State = {}
    if isinstance(getattr(algorithm, "options", None), WatchedOptions):
        for key, array in stored.items():
            prefix, _, name = key.rpartition(".")
            if name == "momentum" and f"{prefix}.first" not in stored:
                state = LocalAdam(algorithm.settings.momentum).make_state(array.size)
                added |= {f"{prefix}.{part}": zeros for part, zeros in state.items()}
    if "state.first" in added:
        log.warning(
            "%s asks for Adam, but hierfl 0.6.0 began this run with SGD. It goes on with Adam: "
            "check that algorithm.lr suits it, or start a new run.",
            type(algorithm).__name__,
        )
    return {**added, **stored}


def _has_built_in_option(algorithm_type: type[Algorithm]) -> bool:
    """Return whether `local_optimizer` is hierfl's own option, and not a subclass's option."""
    if OPTIMIZER_OPTION not in algorithm_type._later_option_defaults:
        return False
    if not (defaults := _list_declared_defaults(algorithm_type)):
        return True
    return defaults[0] in OPTIMIZER_NAMES and not is_named_in_code(algorithm_type, OPTIMIZER_OPTION)


def _may_take_built_in_steps(algorithm_type: type[Algorithm]) -> bool:
    """Return whether a subclass inherits or calls the method that uses the built-in optimizer."""
    method = "accumulate_local_step"
    is_inherited: bool = getattr(algorithm_type, method).__module__.startswith("hierfl.")
    return is_inherited or is_named_in_code(algorithm_type, method)


def _list_declared_defaults(algorithm_type: type[Algorithm]) -> list[object]:
    """Return the defaults that subclasses give the option, the effective one first."""
    declared = [vars(ancestor).get("option_defaults", {}) for ancestor in algorithm_type.__mro__]
    return [defaults[OPTIMIZER_OPTION] for defaults in declared if OPTIMIZER_OPTION in defaults]


@cache  # once in a process
def _warn_of_shared_option(algorithm_name: str, optimizer: str) -> None:
    log.warning(
        "%s declares and reads the option local_optimizer, which its base class has too; the base "
        "class takes steps of %s. If the option is your own, rename it. For the built-in Adam, "
        "remove it from option_defaults, and set algorithm.options.local_optimizer: adam.",
        algorithm_name,
        optimizer,
    )
