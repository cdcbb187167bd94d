"""Reads some values of each column, from which `hierfl init` proposes `privacy.ranges`."""

from __future__ import annotations

import numpy as np
import torch

from hierfl.datastats.name_matching import CYCLE_PREFIX, INDICATOR_SUFFIX
from hierfl.learning.data.preprocessing import to_feature_matrix
from hierfl.learning.data.samples import SampleSet
from hierfl.learning.data.statistics import split_inputs_and_targets
from hierfl.learning.data.types import Data

MAX_RANGE_SAMPLES = 2000
"""The number of a device's samples from which the ranges of its columns are taken."""


def read_column_values(
    loaded: Data, samples: SampleSet, task: str, target: str | None
) -> dict[str, np.ndarray]:
    """Return some values of each column of readings, by its name in `privacy.ranges`."""
    chosen = torch.arange(0, len(samples), 1 + len(samples) // MAX_RANGE_SAMPLES)
    inputs, targets = split_inputs_and_targets(samples.get_batch(chosen))
    columns = {}
    if inputs is not None and inputs.dtype != torch.uint8 and task != "next-token":
        table = to_feature_matrix(inputs).T
        names = loaded.columns or [f"feature {place}" for place in range(len(table))]
        words = {f"{name}={word}" for name, found in loaded.categories.items() for word in found}
        for name, values in zip(names, table, strict=False):
            if not (
                name in words or name.endswith(INDICATOR_SUFFIX) or name.startswith(CYCLE_PREFIX)
            ):
                columns[name] = values
    if targets is not None and task == "regression":
        for place, values in enumerate(targets.reshape(len(targets), -1).double().numpy().T):
            columns[target or f"target {place}"] = values
    return columns
