"""Shortens an environment fingerprint whose model has a large dict, such as a vocabulary.

Each entry of a dict is an option of its own, such as `Net.words.apple`, so that an error can name
the entry that differs. If the entries do not fit into a greeting, their group `Net.words` is
*folded* into one option with their hash. A fingerprint that fits stays as it is.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Mapping
from dataclasses import replace
from functools import lru_cache

from hierfl.config.digest import HASH_HEX_DIGITS
from hierfl.config.environment import EnvironmentFingerprint

FOLDED_SUFFIX = " (all entries)"
"""Follows the name of a group in the option that stands for its entries."""

MIN_FOLDED_CHARS = 1024
"""Smaller groups are never folded, so keys of the topology such as `data.dataset.csv.na` stay."""


@lru_cache(maxsize=4)  # a node sends the same fingerprint in each attempt to connect
def shorten_fingerprint(text: str, max_chars: int) -> str:
    """Return an `EnvironmentFingerprint.to_text`, with its large groups folded if it is too long.

    The result can still be longer than `max_chars`, such as for thousands of files of code.
    """
    if len(text) <= max_chars:
        return text
    fingerprint = EnvironmentFingerprint.from_text(text)
    groups = _group_options(fingerprint.options)
    large = {name for name, group in groups.items() if len(json.dumps(group)) >= MIN_FOLDED_CHARS}
    return _fold_groups(fingerprint, large).to_text() if large else text


def fold_alike(
    first: EnvironmentFingerprint, second: EnvironmentFingerprint
) -> tuple[EnvironmentFingerprint, EnvironmentFingerprint]:
    """Return two fingerprints to compare; a group that either has folded is folded in both."""
    folded = {
        key.removesuffix(FOLDED_SUFFIX)
        for key in (*first.options, *second.options)
        if key.endswith(FOLDED_SUFFIX)
    }
    return _fold_groups(first, folded), _fold_groups(second, folded)


def _group_options(options: Mapping[str, str]) -> dict[str, dict[str, str]]:
    """Return the options that are entries of an attribute, by `CLASS.ATTRIBUTE`."""
    groups: dict[str, dict[str, str]] = {}
    for key, value in options.items():
        *group, _ = key.split(".", 2)
        if len(group) == 2:
            groups.setdefault(".".join(group), {})[key] = value
    return groups


def _fold_groups(
    fingerprint: EnvironmentFingerprint, names: Collection[str]
) -> EnvironmentFingerprint:
    if not names:
        return fingerprint
    options = dict(fingerprint.options)
    for name, group in _group_options(fingerprint.options).items():
        if name in names:
            for key in group:
                del options[key]
            digest = hashlib.sha256(json.dumps(group, sort_keys=True).encode()).hexdigest()
            options[name + FOLDED_SUFFIX] = (
                f"{len(group)} values with the hash {digest[:HASH_HEX_DIGITS]}"
            )
    return replace(fingerprint, options=options)
