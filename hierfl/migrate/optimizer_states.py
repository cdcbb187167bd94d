"""Migrates the state of a device's local optimizer in a checkpoint.

Up to checkpoint format 3, other rules decided whether a user's algorithm that declares the option
`local_optimizer` gets the built-in Adam or SGD. Without the state of today's optimizer, the device
would lose its whole checkpoint, with its personal parameters. Up to format 4, the state of SGD had
no bias of its momentum.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

_STATE_PREFIXES = ("state.", "personal.device.")
"""The prefixes of the names of a device's state, for shared and for personal parameters."""

_ADAM_PARTS = ("first", "second", "steps")

_ALGORITHMS_WITH_LOCAL_SGD = ("hier-fedavg", "ef-fedavg")


def migrate_optimizer_states(
    arrays: Mapping[str, np.ndarray], settings: Mapping[str, Any], stored_format: int
) -> dict[str, np.ndarray]:
    """Return a checkpoint's arrays, with the states of both optimizers if a user's has one.

    Adam's first moment has the formula of SGD's momentum, and Adam starts anew. An algorithm takes
    only the arrays that it knows, so one that keeps its optimizer is not affected.

    Args:
        arrays: the checkpoint's arrays by name.
        settings: the run's settings by dotted key.
        stored_format: the checkpoint's format.
    """
    migrated = dict(arrays)
    algorithm = str(settings.get("algorithm.name"))
    is_users_algorithm = ":" in algorithm
    if stored_format < 4 and is_users_algorithm:
        for prefix in _STATE_PREFIXES:
            if all(prefix + part in arrays for part in _ADAM_PARTS):
                migrated.setdefault(f"{prefix}momentum", arrays[f"{prefix}first"])
            elif (momentum := arrays.get(f"{prefix}momentum")) is not None:
                migrated.setdefault(f"{prefix}first", np.zeros_like(momentum))
                migrated.setdefault(f"{prefix}second", np.zeros_like(momentum))
                migrated.setdefault(f"{prefix}steps", np.zeros(1, np.int64))
    if stored_format < 5 and (is_users_algorithm or algorithm in _ALGORITHMS_WITH_LOCAL_SGD):
        for prefix in _STATE_PREFIXES:
            if f"{prefix}momentum" in migrated:  # it goes on uncorrected until it is restarted
                migrated.setdefault(f"{prefix}momentum_bias", np.zeros(1, np.float32))
    return migrated
