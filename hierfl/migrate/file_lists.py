"""Migrates the `include_files` that `deploy`, `compose` and `--hosts` wrote up to 0.12.0.

These lists name each file that the nodes got, also those that Git ignores, and would pass for the
user's consent to send them. Each of their patterns begins with a slash.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import suppress

import yaml

UNLESS_IGNORED_PREFIX = "unless-ignored:"
"""Begins a pattern of `include_files` that chooses only those files which Git does not ignore."""

_OPTION_START = "include_files="


def migrate_file_patterns(patterns: object) -> object:
    """Return a raw `include_files` in which the generated patterns leave out what Git ignores.

    >>> migrate_file_patterns(["/lab/users.csv", "lab/weights.pt"])
    ['unless-ignored:/lab/users.csv', 'lab/weights.pt']
    """
    if not isinstance(patterns, list):
        return patterns
    return [*map(_migrate_pattern, patterns)]


def migrate_file_options(options: Iterable[str]) -> list[str]:
    """Apply `migrate_file_patterns` to the options `--set` of a container."""
    return [*map(_migrate_option, options)]


def _migrate_option(option: str) -> str:
    if option.startswith(_OPTION_START):
        with suppress(yaml.YAMLError):  # the command reports it
            patterns = yaml.safe_load(option.removeprefix(_OPTION_START))
            return _OPTION_START + json.dumps(migrate_file_patterns(patterns), ensure_ascii=False)
    return option


def _migrate_pattern(pattern: object) -> object:
    if isinstance(pattern, str) and pattern.startswith("/"):
        return UNLESS_IGNORED_PREFIX + pattern
    return pattern
