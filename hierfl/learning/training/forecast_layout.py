"""Finds the past of a forecast's targets among its inputs."""

from __future__ import annotations

import torch

from hierfl.config import Config
from hierfl.datastats.facts import Facts
from hierfl.datastats.name_matching import ABSENT_COLUMN
from hierfl.learning.data.preprocessing import InputStandardizer
from hierfl.learning.data.types import ForecastLayout
from hierfl.learning.tabular.dialect import find_column_positions


def find_forecast_layout(
    config: Config, facts: Facts, target_mean: torch.Tensor, target_deviation: torch.Tensor
) -> ForecastLayout | None:
    """Return how a model can repeat each target's last value; None if it cannot.

    Args:
        config: the configuration of a regression.
        facts: the summary of all nodes' data.
        target_mean: what the task subtracts from the targets, [targets] or a scalar.
        target_deviation: what it divides them by, likewise.
    """
    data = config.data
    horizon = data.get_horizon(has_classes=False)
    shape = facts.shape or ()
    if not horizon or data.dataset.csv is None or len(shape) != 2 or shape[0] < 2:
        return None
    targets = find_column_positions(data.dataset.csv.target or (), facts.columns)
    # Targets have the federation's scaling, so inputs with a device's do not show their level.
    if ABSENT_COLUMN in targets or data.standardize == "device":
        return None
    mean = torch.zeros(len(targets), dtype=torch.float64)
    deviation = torch.ones_like(mean)
    if facts.inputs is not None and data.standardize != "none":
        standard = InputStandardizer.of(facts.inputs, shape, facts.dtype)
        mean = standard.mean.flatten()[targets]
        deviation = standard.std.flatten()[targets]
    sources = {*facts.sources}
    return ForecastLayout(
        targets=tuple(targets),
        readings=tuple(place for place, name in enumerate(facts.columns) if name in sources),
        horizon=horizon,
        factors=tuple((deviation / target_deviation).tolist()),
        offsets=tuple(((mean - target_mean) / target_deviation).tolist()),
    )


def describe_missing_past(config: Config, facts: Facts) -> list[str]:
    """Return a warning if a forecast of values does not see the past of a target."""
    csv = config.data.dataset.csv
    if csv is None or facts.labels or facts.target_shape is None:
        return []
    names = (csv.target or ()) if config.data.get_horizon(has_classes=False) else ()
    return [
        f"{name} is forecast without its own past: add it to data.dataset.csv.features, or set "
        "data.horizon: 0 to predict it for a window's last row"
        for name, place in zip(names, find_column_positions(names, facts.columns), strict=True)
        if place == ABSENT_COLUMN and config.data.horizon is None
    ]
