"""Loads the user's functions for selection, mobility, channel and attack."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from hierfl.errors import ConfigError
from hierfl.loader import import_object


def load_hook(reference: str, key: str) -> Callable[..., Any]:
    """Import a function that is called with keyword arguments.

    Args:
        reference: `module:function`.
        key: the configuration key with the reference.

    Raises:
        ConfigError: if the function cannot be imported; the returned function raises ConfigError if
            the user's function fails.
    """
    function = import_object(reference, key)
    if not callable(function):
        raise ConfigError(key, f"{reference} is not a function")

    def call_hook(**arguments: Any) -> Any:
        try:
            return function(**arguments)
        except Exception as error:
            reason = f"{reference} failed: {type(error).__name__}: {error}"
            hint = f"It gets the keyword arguments {', '.join(arguments)}."
            raise ConfigError(key, reason, hint) from error

    return call_hook
