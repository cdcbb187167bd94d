"""Rebuilds the outline of a model, which the cloud's checkpoints up to 0.8.0 do not have."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any


def rebuild_outline(
    data_outline: Mapping[str, Any],
    weights_outline: Mapping[str, Any],
    edge_values: Iterable[Mapping[str, Any]],
) -> dict[str, Any]:
    """Return as much of an outline as a run's other files tell.

    Args:
        data_outline: the parts that follow from facts.json.
        weights_outline: the parts that follow from the run's last weights file.
        edge_values: the values of each edge's last checkpoint.
    """
    outline = {**data_outline, **weights_outline}
    for values in edge_values:  # the weights file has the tensors in another order
        if "layout" in values:
            outline["trained parameters"] = [name for name, _ in json.loads(values["layout"])]
            break
    return outline
