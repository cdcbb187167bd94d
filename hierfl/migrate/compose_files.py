"""Migrates what a compose file tells its containers: the extras to install, and its hashes."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping

from hierfl.process.compose_origin import hash_text

_SOUND_EXTRA = "sound"
"""The extra of releases up to 0.12.0 that installed soundfile, which is a dependency today."""

_PACKAGES_SETTING = "packages"


def migrate_extras(extras: Iterable[str]) -> list[str]:
    """Return those extras of hierfl that still have to be installed.

    >>> migrate_extras(["privacy", "sound"])
    ['privacy']
    """
    return [extra for extra in extras if extra != _SOUND_EXTRA]


def migrate_setting_hashes(stored: Mapping[str, str], extras: Collection[str]) -> dict[str, str]:
    """Return a compose file's hashes of settings as this release would have written them.

    Args:
        stored: the hashes in the file, by the name of the setting.
        extras: the extras that the topology needs today, beside those of the image. A hash cannot
            be taken apart, so it is recognized as that of these extras with `sound`.
    """
    migrated = dict(stored)
    if stored.get(_PACKAGES_SETTING) == _hash_extras([*extras, _SOUND_EXTRA]):
        del migrated[_PACKAGES_SETTING]
        if extras:
            migrated[_PACKAGES_SETTING] = _hash_extras(extras)
    return migrated


def _hash_extras(extras: Iterable[str]) -> str:
    return hash_text(json.dumps(sorted(extras)))
