"""The warning about a name of an earlier release."""

from __future__ import annotations

import functools
import sys
import warnings
from types import FrameType

_SKIPPED_MODULES = ("hierfl.compat", "importlib", "abc")


@functools.cache
def warn_of_former_name(former: str, present: str) -> None:
    """Warn once per process that a name still works but has a successor."""
    warnings.warn(f"{former} is now {present}", FutureWarning, stacklevel=_find_caller_level())


def _find_caller_level() -> int:
    """Return the `stacklevel` of the first caller outside `compat` and the import system."""
    level = 2
    frame: FrameType | None = sys._getframe(2)
    while frame and frame.f_globals.get("__name__", "").startswith(_SKIPPED_MODULES):
        if "importlib._bootstrap" not in frame.f_code.co_filename:  # `warnings` skips these itself
            level += 1
        frame = frame.f_back
    return level
