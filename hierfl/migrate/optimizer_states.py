"""Migrates the state of a device's local optimizer in a checkpoint.

Up to checkpoint format 3, a user's algorithm that declared the option `local_optimizer` without
reading it could get the built-in Adam. Today the declaration makes the option its own, and its base
class takes steps of SGD. Without SGD's state, the device would lose its whole checkpoint, with its
personal parameters.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar

Array = TypeVar("Array")

_STATE_PREFIXES = ("state.", "personal.device.")
"""The prefixes of the names of a device's state, for shared and for personal parameters."""

_ADAM_PARTS = ("first", "second", "steps")


def migrate_optimizer_states(
    arrays: Mapping[str, Array], settings: Mapping[str, Any], stored_format: int
) -> dict[str, Array]:
    """Return a checkpoint's arrays, with SGD's momentum where a user's state of Adam lacks one.

    Adam's first moment has the formula of that momentum. An algorithm takes only the arrays that it
    knows, so one that goes on with Adam is not affected.

    Args:
        arrays: the checkpoint's arrays by name.
        settings: the run's settings by dotted key.
        stored_format: the checkpoint's format.
    """
    migrated = dict(arrays)
    is_users_algorithm = ":" in str(settings.get("algorithm.name"))
    if stored_format < 4 and is_users_algorithm:
        for prefix in _STATE_PREFIXES:
            if all(prefix + part in arrays for part in _ADAM_PARTS):
                migrated.setdefault(f"{prefix}momentum", arrays[f"{prefix}first"])
    return migrated
