"""Finds the past of a forecast's targets among its inputs."""

from __future__ import annotations

import torch

from hierfl.config import Config
from hierfl.config.types import get_spec_name
from hierfl.datastats.facts import Facts
from hierfl.datastats.name_matching import ABSENT_COLUMN
from hierfl.learning.data.preprocessing import InputStandardizer
from hierfl.learning.data.types import ForecastLayout


def find_forecast_layout(
    config: Config, facts: Facts, target_mean: torch.Tensor, target_deviation: torch.Tensor
) -> ForecastLayout | None:
    """Return how a model can repeat each target's last value; None if it cannot.

    Args:
        config: the configuration of a regression.
        facts: the summary of all nodes' data.
        target_mean: what the task subtracts from the targets, [targets] or a scalar.
        target_deviation: what the task divides the targets by, [targets] or a scalar.
    """
    data = config.data
    horizon = data.get_horizon(has_classes=False)
    shape = facts.shape or ()
    if not horizon or data.dataset.csv is None or len(shape) != 2 or shape[0] < 2:
        return None
    from hierfl.tables.dialect import find_column_positions

    targets = find_column_positions(data.dataset.csv.target or (), facts.columns)
    # Targets have the federation's scaling, so inputs with a device's do not show their level.
    if ABSENT_COLUMN in targets or (data.standardize == "device" and not _has_forecaster(config)):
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
        zeros=tuple(((torch.zeros_like(mean) - target_mean) / target_deviation).tolist()),
    )


def share_target_scaling(config: Config, facts: Facts, own: InputStandardizer) -> InputStandardizer:
    """Return a device's scaling, but scale the past of a forecast's targets as all nodes do.

    For the past of the targets, the device takes the federation's scaling in place of its own. The
    forecaster adds a change to that past, and so the same model fits all devices.
    """
    csv = config.data.dataset.csv
    if not _has_forecaster(config) or facts.labels or csv is None:
        return own
    if facts.inputs is None or facts.shape is None:
        return own
    common = InputStandardizer.of(facts.inputs, facts.shape, facts.dtype)
    from hierfl.tables.dialect import find_column_positions

    targets = find_column_positions(csv.target or (), facts.columns)
    is_target = torch.tensor([place in targets for place in range(own.mean.numel())])
    is_target = is_target.reshape_as(own.mean)
    return InputStandardizer(
        common.mean.where(is_target, own.mean), common.std.where(is_target, own.std)
    )


def _has_forecaster(config: Config) -> bool:
    return get_spec_name(config.model) in ("forecaster", "wide-deep")


def describe_missing_past(config: Config, facts: Facts) -> list[str]:
    """Return a warning if a forecast of values does not see the past of a target."""
    csv = config.data.dataset.csv
    if csv is None or facts.labels or facts.target_shape is None:
        return []
    from hierfl.tables.dialect import find_column_positions

    names = (csv.target or ()) if config.data.get_horizon(has_classes=False) else ()
    return [
        f"{name} is forecast without its own past: add it to data.dataset.csv.features, or set "
        "data.horizon: 0 to predict it for a window's last row"
        for name, place in zip(names, find_column_positions(names, facts.columns), strict=True)
        if place == ABSENT_COLUMN and config.data.horizon is None
    ]
