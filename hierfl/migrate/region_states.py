"""Migrates the state of `ef-lion` in the checkpoints of a cloud and its regions.

Runs that releases up to 0.3.0 began did not correct the drift between regions, and so stored none
of the arrays of `hierfl.algorithms.region_drift`. Such a run begins the correction when it goes on.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

_REGION_ARRAYS = ("state.sum", "state.own", "state.error", "state.above", "state.offset")


def migrate_region_states(
    arrays: Mapping[str, np.ndarray], values: Mapping[str, Any], stored_format: int
) -> dict[str, np.ndarray]:
    """Return a checkpoint's arrays, with those of the drift correction where a parent lacks them.

    An algorithm takes only the arrays that it knows, so a run without regions is not affected.

    Args:
        arrays: the checkpoint's arrays by name.
        values: its other values, by which a region is recognized.
        stored_format: its format.
    """
    migrated = dict(arrays)
    is_parent_state = {"state.common", "state.mean"} <= arrays.keys()
    if stored_format >= 4 or not is_parent_state or "state.level" in arrays:
        return migrated
    # The children's control variate has followed the mean, so it does not jump.
    level = arrays["state.mean"].astype(np.float32)
    migrated["state.level"] = level
    if "region" in values:
        for name in _REGION_ARRAYS:
            migrated.setdefault(name, np.zeros_like(level))
    return migrated
