"""Recognizes a model that lacks the mean and deviation with which devices have trained it.

With `data.standardize: device`, only a device's model folder has this device's scaling. The models
of the cloud and the edges have the mean and deviation of all data, which no device has used.
"""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

from hierfl.file_names import RunFiles

POOLED_SCALING_KEY = "lacks_device_scaling"
"""The key that marks such a model in `model.json`."""

DEVICE_MODEL_HINT = (
    "Use the model of a device: the run folder with --name DEVICE (in Python, name=), or "
    ".hierfl/NAME/DEVICE.model on the device."
)

NO_THRESHOLD_WARNING = (
    "this model raises no alarms: a threshold needs the training data. " + DEVICE_MODEL_HINT
)


def has_pooled_scaling(folder: Path) -> bool:
    """Return whether a model folder is marked with `POOLED_SCALING_KEY`."""
    with suppress(OSError, ValueError):
        return bool(
            json.loads((folder / RunFiles.DESCRIPTION).read_bytes()).get(POOLED_SCALING_KEY)
        )
    return False
