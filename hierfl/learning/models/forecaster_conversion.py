"""Converts a trained `Forecaster` to other columns, targets and scales; see `layer_conversion`."""

from __future__ import annotations

import torch

from hierfl.datastats.name_matching import ABSENT_COLUMN
from hierfl.learning.models.forecaster import Forecaster
from hierfl.learning.models.layer_conversion import ValueMap
from hierfl.learning.models.weights_file import get_tensor_state


def convert_forecaster(
    former: Forecaster, new: Forecaster, inputs: ValueMap, outputs: ValueMap
) -> dict[str, torch.Tensor]:
    """Return the tensors with which `new` forecasts as `former` does, if their windows are equal.

    A new column gets zero weights, and a new target starts as "no change".
    """
    tensors = {name: tensor.cpu() for name, tensor in get_tensor_state(former).items()}
    initial = get_tensor_state(new)
    columns = inputs.select_features()

    places = {feature: place for place, feature in enumerate(former.list_features())}
    sources = []
    for feature in new.list_features():
        position = int((outputs if feature.is_of_target else columns).sources[feature.position])
        sources.append(places.get(feature._replace(position=position), ABSENT_COLUMN))
    for name in ("head.linear.weight", "head.hidden.weight"):
        tensors[name] = tensors[name][:, sources] * (torch.tensor(sources) != ABSENT_COLUMN)

    for name in tensors.keys() - {"head.hidden.weight", "head.hidden.bias"}:
        rows = columns if name.startswith("levels.") else outputs
        tensors[name] = tensors[name][rows.sources]
        tensors[name][~rows.is_known] = initial[name].cpu()[~rows.is_known]

    tensors["levels.bias"] += tensors["levels.weight"] * columns.offset
    tensors["levels.weight"] *= columns.factor
    target_factors = columns.factor[[*new.target_columns]]
    tensors["step_sizes.bias"] += tensors["step_sizes.weight"] * target_factors.log()
    return tensors
