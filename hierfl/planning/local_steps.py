"""Finds each device's number of local steps, if `algorithm.options.local_steps` has patterns."""

from __future__ import annotations

from statistics import fmean
from typing import cast

from hierfl.algorithms import BUILT_IN_ALGORITHMS, load_algorithm_class
from hierfl.algorithms.base import LocalSteps, collect_option_defaults
from hierfl.algorithms.options import AlgorithmOptionValue, check_range
from hierfl.config import Config
from hierfl.errors import ConfigError


def resolve_local_steps(config: Config) -> dict[str, int]:
    """Return the devices' numbers of local steps by name; {} if the option is not by device.

    Raises:
        ConfigError: if a number is too large, or a user's algorithm cannot weight unequal steps.
    """
    settings = config.algorithm
    if not settings.local_steps_by_pattern:
        return {}
    algorithm_type = load_algorithm_class(settings.name)
    if not (issubclass(algorithm_type, LocalSteps) and algorithm_type.takes_unequal_steps):
        if settings.name in BUILT_IN_ALGORITHMS:  # the option is refused or ignored like any other
            return {}
        raise ConfigError(
            "algorithm.options.local_steps",
            f"{settings.name} cannot give unequal local steps the same weight",
            "Set one number. If the size of the class's ballots is proportional to `at.lr`, or it "
            "multiplies them by `at.step_factor`, give it `takes_unequal_steps = True`.",
        )
    default = int(collect_option_defaults(algorithm_type).get("local_steps", 1))
    steps = {name: settings.local_steps_of(name) or default for name in config.tree.devices}
    check_range("local_steps", max(steps.values()), 1, 10_000)
    return steps


def compute_mean_steps(steps: dict[str, int]) -> int:
    """Return the number of local steps to which all devices' ballots are scaled."""
    return round(fmean(steps.values()))


def compute_relative_steps(config: Config) -> dict[str, float]:
    """Return each device's number of local steps as a multiple of the mean."""
    steps = resolve_local_steps(config) or dict.fromkeys(config.tree.devices, 1)
    mean = compute_mean_steps(steps)
    return {name: count / mean for name, count in steps.items()}


def resolve_algorithm_options(config: Config) -> dict[str, AlgorithmOptionValue]:
    """Return `algorithm.options` with one number of local steps, the devices' mean."""
    options = dict(config.algorithm.options)
    if patterns := config.algorithm.local_steps_by_pattern:
        options["local_steps"] = compute_mean_steps(resolve_local_steps(config) or patterns)
    return cast("dict[str, AlgorithmOptionValue]", options)
