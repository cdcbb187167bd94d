"""Recognizes a model that lacks the mean and deviation with which devices have trained it.

With `data.standardize: device`, only a device's model folder has this device's scaling. The models
of the cloud and the edges have the mean and deviation of all data, which no device has used.
"""

from __future__ import annotations

import json
import logging
from contextlib import suppress
from pathlib import Path

from hierfl.config import Config
from hierfl.file_names import RunFiles

log = logging.getLogger(__name__)

POOLED_SCALING_KEY = "lacks_device_scaling"
"""The key that marks such a model in `model.json`."""

DEVICE_MODEL_HINT = (
    "Use the model of a device: the run folder with --name DEVICE (in Python, name=), or "
    ".hierfl/NAME/DEVICE.model on the device."
)

NO_THRESHOLD_WARNING = (
    "this model raises no alarms: a threshold needs the training data. " + DEVICE_MODEL_HINT
)


def lacks_device_scaling(folder: Path, config: Config) -> bool:
    """Return whether a saved model lacks the input standardization that it was trained with.

    With `data.standardize: device`, each device uses its own mean and standard deviation. Only a
    device's own model folder stores those; other folders have the values of all devices together.
    """
    if config.data.standardize != "device":
        return False
    # Only the configuration of a run folder has the partition.
    return config.scales_per_device or has_pooled_scaling(folder)


def has_pooled_scaling(folder: Path) -> bool:
    """Return whether a model folder is marked with `POOLED_SCALING_KEY`."""
    with suppress(OSError, ValueError):
        return bool(
            json.loads((folder / RunFiles.DESCRIPTION).read_bytes()).get(POOLED_SCALING_KEY)
        )
    return False


def warn_of_missing_scaling(folder: Path, config: Config) -> None:
    """Warn if a saved model lacks the per-device input standardization used in training."""
    if lacks_device_scaling(folder, config):
        log.warning(
            "%s was trained with data.standardize: device, but has only the mean and deviation of "
            "all devices together, so its answers can be far worse than the run's metrics. %s",
            folder,
            DEVICE_MODEL_HINT,
        )
