"""Converts the models `trend`, `signal` and `statistics` to other input columns and scales.

An affine map of a column is an affine map of its statistics too, which the head can absorb.
"""

from __future__ import annotations

import torch

from hierfl.datastats.name_matching import ABSENT_COLUMN
from hierfl.learning.models.window_models import (
    CONTRAST_GAIN,
    FIRST_LOG_FLOOR,
    LAGS,
    MOMENT_GAIN,
    SIGNAL_MOMENTS,
    SignalNet,
    StatisticsNet,
    TrendNet,
)

_HEAD_LAYERS = ("head.linear", "head.hidden")


def convert_trend_inputs(
    tensors: dict[str, torch.Tensor],
    sources: torch.Tensor,
    factor: torch.Tensor,
    offset: torch.Tensor,
) -> None:
    """Replace a `TrendNet`'s tensors, given the attributes of its columns' `ValueMap`, [f] each."""
    for layer in _HEAD_LAYERS:
        weight = torch.unflatten(tensors[f"{layer}.weight"].double(), 1, (3, -1))
        weight = weight[:, :, sources] * (sources != ABSENT_COLUMN)
        shift = weight[:, :2].sum(1) @ offset  # of the last value and the mean
        _replace_layer(tensors, layer, (weight * factor).flatten(1), shift)


def convert_signal_inputs(
    tensors: dict[str, torch.Tensor],
    sources: torch.Tensor,
    factor: torch.Tensor,
    offset: torch.Tensor,
) -> None:
    """Replace a `SignalNet`'s tensors; see `convert_trend_inputs`. Factors must be positive."""
    is_known = sources != ABSENT_COLUMN
    log_factor = torch.where(is_known, factor, 1).log()
    log_floor = tensors["log_floor"].double()
    # A column that is gone counts as constant, so only the floor makes up its log deviation.
    level_shifts = log_floor / 2
    level_shifts[sources[is_known]] = log_factor[is_known]
    count = (SIGNAL_MOMENTS + 2 + len(LAGS)) * len(log_floor)
    for layer in _HEAD_LAYERS:
        former = tensors[f"{layer}.weight"].double()
        weight = torch.unflatten(former[:, :count], 1, (-1, len(log_floor)))
        levels = weight[:, SIGNAL_MOMENTS]
        contrasts = weight[:, SIGNAL_MOMENTS + 1]
        # A contrast depends on which columns there are, so its weights move to the levels.
        levels += CONTRAST_GAIN * (contrasts - contrasts.mean(1, keepdim=True))
        contrasts.zero_()
        weight = weight[:, :, sources] * is_known
        shift = levels @ level_shifts + MOMENT_GAIN * weight[:, 0] @ offset
        weight[:, :SIGNAL_MOMENTS] *= factor
        _replace_layer(tensors, layer, torch.cat([weight.flatten(1), former[:, count:]], 1), shift)
    floors = torch.where(is_known, log_floor[sources] - 2 * log_factor, FIRST_LOG_FLOOR)
    tensors["log_floor"] = floors.float()
    tensors["filters.weight"] = tensors["filters.weight"][:, sources] * is_known[:, None]


def convert_statistics_inputs(
    tensors: dict[str, torch.Tensor],
    sources: torch.Tensor,
    factor: torch.Tensor,
    offset: torch.Tensor,
) -> None:
    """Replace a `StatisticsNet`'s tensors; see `convert_trend_inputs`. Factors must be positive."""
    weight = torch.unflatten(tensors["1.weight"].double(), 1, (-1, 5))
    weight = weight[:, sources] * (sources != ABSENT_COLUMN)[:, None]
    shift = weight[:, :, [0, 2, 3]].sum(2) @ offset  # of the mean, the minimum and the maximum
    _replace_layer(tensors, "1", (weight * factor[:, None]).flatten(1), shift)


def _replace_layer(
    tensors: dict[str, torch.Tensor], layer: str, weight: torch.Tensor, bias_shift: torch.Tensor
) -> None:
    tensors[f"{layer}.weight"] = weight.float()
    tensors[f"{layer}.bias"] = (tensors[f"{layer}.bias"] + bias_shift).float()


WINDOW_CONVERTERS = {
    TrendNet: convert_trend_inputs,
    SignalNet: convert_signal_inputs,
    StatisticsNet: convert_statistics_inputs,
}
