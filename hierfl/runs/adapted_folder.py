"""What `adapt` adds to a device's model folder: keys of model.json, and the common model."""

from __future__ import annotations

from pathlib import Path

COMMON_MODEL_FOLDER = "common.model"
"""The model folder with the common model, inside one that holds another model."""

HOLDS_KEY = "holds"
"""Which model the folder holds: "common", "adapted" or "alone"."""

GUARDED_CLASSES_KEY = "guarded_classes"
"""The positions of the classes for which the common model's answer stands."""


def find_common_model(folder: Path) -> Path:
    """Return the model folder with the common model, which is `folder` or lies inside it."""
    inner = folder / COMMON_MODEL_FOLDER
    return inner if inner.is_dir() else folder
