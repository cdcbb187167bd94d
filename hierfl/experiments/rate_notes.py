"""Tells the reader of a comparison or a search when a learning rate may not be the best one."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

from hierfl.algorithms import load_algorithm_class
from hierfl.config import Config
from hierfl.experiments.trials import ExperimentTrial
from hierfl.planning.plan import get_default_lr, is_rate_measurable

RATE_KEY = "algorithm.lr"


def describe_untuned_rates(trials: Sequence[ExperimentTrial]) -> list[str]:
    """Return notes on the rows that have their default rate, or one rate for all algorithms."""
    configs = {trial.setting["algorithm"]: trial.config for trial in trials}
    at_default = [row for row, config in configs.items() if _has_default_rate(config)]
    names = {config.algorithm.name for config in configs.values()}
    rates = {config.algorithm.lr for config in configs.values()}
    if len(names) > 1 and len(rates) == 1 and len(at_default) < len(configs):
        finding = "All algorithms have the same learning rate."
    elif at_default:
        finding = f"At an untuned default learning rate: {', '.join(at_default)}."
    else:
        return []
    return [f"{finding} For a fair comparison, search each rate with hierfl tune."]


def _has_default_rate(config: Config) -> bool:
    default = get_default_lr(config, load_algorithm_class(config.algorithm.name))
    # Where the default is to measure the rate, a fixed one is the user's choice.
    is_fixed_by_user = not config.algorithm.adapt_lr and is_rate_measurable(config)
    return config.algorithm.lr is None or (config.algorithm.lr == default and not is_fixed_by_user)


def describe_rate_at_grid_end(
    best: Mapping[str, str], grid: Sequence[Mapping[str, str]]
) -> list[str]:
    """Return a note if the best of several learning rates is the lowest or the highest; else [].

    >>> grid = [{"algorithm.lr": lr} for lr in ("5e-2", "0.1", "0.2")]
    >>> [describe_rate_at_grid_end(best, grid) for best in grid[:2]]
    [['The best learning rate is the lowest of the grid: try lower ones, too.'], []]
    """
    with suppress(KeyError, ValueError):  # the grid has no rates, or has null among them
        rates = sorted({float(setting[RATE_KEY]) for setting in grid})
        for rate, end, further in ((rates[0], "lowest", "lower"), (rates[-1], "highest", "higher")):
            if len(rates) > 1 and float(best[RATE_KEY]) == rate:
                return [
                    f"The best learning rate is the {end} of the grid: try {further} ones, too."
                ]
    return []
