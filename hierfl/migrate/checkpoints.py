"""Migrates a checkpoint: its header, which has the run's settings, and its arrays."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from hierfl.errors import IncompatibleReleaseError
from hierfl.migrate.key_names import RENAMED_KEYS
from hierfl.migrate.optimizer_states import migrate_optimizer_states
from hierfl.migrate.region_states import migrate_region_states
from hierfl.migrate.run_config import FIRST_RELEASE

_LAST_COMMIT_BY_FORMAT = {1: "f33766a", 2: "aceb35e"}
"""The last commits that read the formats before the first release."""

_OMITTED_DEFAULTS: Mapping[str, Any] = {
    "algorithm.lr_factors": {},
    "algorithm.warmup": 0,
    "algorithm.weight_decay": 0.0,
    "loss.balance": False,
    "personal": [],
}
"""The values that format 3 left out. So were null values, but only of keys after 0.1.0."""

_OMITTED_SOUND_DEFAULTS: Mapping[str, Any] = {
    "data.dataset.sound.bands": 40,
    "data.dataset.sound.cache": True,
    "data.dataset.sound.class_from": "folder",
    "data.dataset.sound.max_frequency": 8000,
    "data.dataset.sound.seconds": 1.0,
}

_OMITTED_DEFAULTS_BY_PARTITION: Mapping[str, Mapping[str, Any]] = {
    "classes": {"data.partition.classes": 2, "data.partition.sigma": 0.0},
    "unbalanced": {"data.partition.sigma": 1.0},
}

_OPTION_PREFIXES = ("model.", "data.dataset.options.")
"""The options of users' code, for which null is a value like any other."""


def refuse_unreleased_format(stored_format: int, file: str) -> None:
    """Raise IncompatibleReleaseError for the format of a checkpoint that no release has written."""
    if stored_format in _LAST_COMMIT_BY_FORMAT:
        raise IncompatibleReleaseError(
            file,
            f"was written before hierfl {FIRST_RELEASE}",
            f"Resume the run with commit {_LAST_COMMIT_BY_FORMAT[stored_format]} of hierfl.",
        )


def migrate_checkpoint_header(header: Mapping[str, Any], stored_format: int) -> dict[str, Any]:
    """Return the header of a checkpoint of format 3 or later in today's format."""
    migrated = dict(header)
    if stored_format < 4:
        _migrate_to_format_4(migrated)
    return migrated


def migrate_checkpoint_arrays(
    arrays: Mapping[str, np.ndarray], header: Mapping[str, Any], stored_format: int
) -> dict[str, np.ndarray]:
    """Return the arrays of a checkpoint in today's format, given its migrated header."""
    migrated = migrate_optimizer_states(arrays, header["config"], stored_format)
    return migrate_region_states(migrated, header["facts"], stored_format)


def _migrate_to_format_4(header: dict[str, Any]) -> None:
    """Give the settings today's names, with each default that is not null, and with no null."""
    header.setdefault("release", FIRST_RELEASE)
    if isinstance(region := header.get("facts", {}).get("region"), dict):
        # The first releases did not count a region's steps and absent nodes.
        header["facts"] = header["facts"] | {"region": {"steps": 0, "absent": ""} | region}
    if "rests" in header.get("facts", {}):  # a device, whose optimizer goes on as it is
        history = {"ballot_round": header["round"] - 1, "ballots": 0, "ballot_loss": None}
        header["facts"] = history | header["facts"]
    values = {_rename_key(key): value for key, value in header["config"].items()}
    if not values:  # the notes of a node have no settings
        return
    defaults = dict(_OMITTED_DEFAULTS)
    defaults |= _OMITTED_DEFAULTS_BY_PARTITION.get(values.get("data.partition.kind", ""), {})
    if any(key.startswith("data.dataset.sound") for key in values):
        values.pop("data.dataset.sound", None)  # an empty mapping, if all keys had their defaults
        defaults |= _OMITTED_SOUND_DEFAULTS
    values.pop("loss", None)  # an empty mapping, if only the removed `loss.normalize` was set
    if any(key.startswith("algorithm.lr_factors.") for key in values):
        del defaults["algorithm.lr_factors"]
    header["config"] = {
        key: value
        for key, value in (defaults | values).items()
        if value is not None or key.startswith(_OPTION_PREFIXES)
    }


def _rename_key(key: str) -> str:
    """Return today's form of a dotted key, which may lead into the value of a renamed key."""
    for former_key, present_key in RENAMED_KEYS.items():
        if f"{key}.".startswith(f"{former_key}."):
            return present_key + key.removeprefix(former_key)
    return key


def checksum_covers_format(stored_format: int) -> bool:
    """Return whether a checkpoint's checksum includes its first line; up to format 4 it did not."""
    return stored_format >= 5
