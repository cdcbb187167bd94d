"""Checks the keys under `algorithm.options` and adds an algorithm's defaults."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from difflib import get_close_matches
from typing import Any

from hierfl.errors import ConfigError

AlgorithmOptionValue = str | int | float | bool

OPTIONS_CONFIG_KEY = "algorithm.options"


def read(
    given: Mapping[str, AlgorithmOptionValue], **defaults: AlgorithmOptionValue
) -> dict[str, Any]:
    """Return the given options, completed with defaults; each option must have its default's type.

    Raises:
        ConfigError: if an option does not exist or has another type.

    >>> read({"bits": 8}, bits=4, share=0.1)
    {'bits': 8, 'share': 0.1}
    """
    for name, value in given.items():
        if name not in defaults:
            close = get_close_matches(name, defaults, n=1)
            raise ConfigError(
                f"{OPTIONS_CONFIG_KEY}.{name}",
                "there is no such option" + (f"; did you mean {close[0]}?" if close else ""),
                f"The options of this algorithm are {', '.join(defaults)}.",
            )
        expected = type(defaults[name])
        if type(value) is not expected and not (expected is float and type(value) is int):
            kind = {int: "an integer", float: "a number", str: "text", bool: "true or false"}[
                expected
            ]
            raise ConfigError(f"{OPTIONS_CONFIG_KEY}.{name}", f"should be {kind}, not {value!r}")
    return {**defaults, **given}


def check_choice(name: str, value: str, choices: Sequence[str]) -> None:
    """Check that an option has one of the valid values.

    Raises:
        ConfigError: if the value is not in `choices`.
    """
    if value not in choices:
        close = get_close_matches(value, choices, n=1)
        hint = f"Did you mean {close[0]}?" if close else None
        raise ConfigError(
            f"{OPTIONS_CONFIG_KEY}.{name}", f"should be {' or '.join(choices)}, not {value!r}", hint
        )


def check_range(name: str, value: float, low: float, high: float) -> None:
    """Check that an option is at least `low` and at most `high`.

    Raises:
        ConfigError: if the value is out of range.
    """
    if not low <= value <= high:
        raise ConfigError(
            f"{OPTIONS_CONFIG_KEY}.{name}", f"should be from {low} to {high}, not {value}"
        )
