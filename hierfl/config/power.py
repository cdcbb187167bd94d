"""The keys `watts` and `meter`: values by the names of nodes, or by patterns of them."""

from __future__ import annotations

from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import Annotated, Any, TypeVar

from pydantic import BeforeValidator, Field

from hierfl.config.types import Float, Text
from hierfl.config.validators import wrong

T = TypeVar("T")

MOST_WATTS = 1_000_000


def _by_pattern(value: Any) -> Any:
    if not isinstance(value, dict):
        raise wrong("should be a mapping from names of nodes, or patterns such as pi-*, to values")
    return value


Watts = Annotated[
    dict[Text, Annotated[Float, Field(gt=0, le=MOST_WATTS)]], BeforeValidator(_by_pattern)
]
Meter = Annotated[dict[Text, Text], BeforeValidator(_by_pattern)]


def value_of(values: Mapping[str, T], name: str) -> T | None:
    """Return the value for a node's name, else that of the longest pattern that it matches.

    >>> [value_of({"pi-*": 5, "pi-2": 8}, name) for name in ("pi-1", "pi-2", "east")]
    [5, 8, None]
    """
    matching = [pattern for pattern in values if fnmatchcase(name, pattern)]
    return values.get(name, values[max(matching, key=len)]) if matching else None
