"""How many cases the long randomized tests try."""

from __future__ import annotations

import os

THOROUGH = os.environ.get("HIERFL_THOROUGH") == "1"
"""Whether all cases are tried, as `make test-thorough` does; the others try an eighth."""


def cases(number: int) -> int:
    """Return how many of `number` cases to try."""
    return number if THOROUGH else number // 8
