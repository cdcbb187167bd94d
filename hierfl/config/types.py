"""The types of a configuration's values, and the errors for wrong values and unknown names.

YAML's numbers and booleans are not converted into each other.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Annotated, Any

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    PlainSerializer,
    PlainValidator,
    Strict,
    StringConstraints,
)
from pydantic_core import PydanticCustomError

from hierfl.config.addresses import check_url, split
from hierfl.config.quantities import bits_per_second, duration, microseconds, read_speed, seconds
from hierfl.errors import ConfigError


def wrong(message: str) -> PydanticCustomError:
    """Return a validation error whose text is exactly `message`."""
    return PydanticCustomError("hierfl", "{message}", {"message": message})


def refuse_duplicates(what: str, placed: Iterable[tuple[str, str]]) -> None:
    """Raise an error if two of the (key, value) pairs have the same value."""
    seen: dict[str, str] = {}
    for place, value in placed:
        if value in seen:
            raise wrong(f"{place} and {seen[value]} have the same {what} {value!r}")
        seen[value] = place


def refuse_unknown(what: str, placed: Iterable[tuple[str, str]], known: list[str]) -> None:
    """Raise an error if a name of the (key, name) pairs is not known."""
    there = set(known)
    for place, name in placed:
        if name not in there:
            raise wrong(f"{place}: no {what} is named {name!r}{_nearest(name, known)}")


def _nearest(name: str, known: list[str]) -> str:
    close = difflib.get_close_matches(name, known, n=1)
    return f"; did you mean {close[0]}?" if close else ""


def no_such(what: str, name: str, known: list[str]) -> ConfigError:
    """Return the error for a name that no node has."""
    close = difflib.get_close_matches(name, known, n=1)
    listed = ", ".join(known[:20]) + (", ..." if len(known) > 20 else "")
    hint = f"Did you mean {close[0]}?" if close else f"Known: {listed}"
    return ConfigError("", f"the configuration has no {what} named {name!r}", hint)


def not_empty(items: tuple[Any, ...]) -> tuple[Any, ...]:
    """Refuse an empty list."""
    if not items:
        raise wrong("should name at least one")
    return items


def _scalar(value: Any) -> Any:
    if not isinstance(value, str | int | float):
        raise wrong("should be a string, a number, true or false")
    return value


def _readable(read: Callable[[str], object]) -> Callable[[str], str]:
    """Return a validator that keeps a string unchanged if `read` accepts it."""

    def check(text: str) -> str:
        try:
            read(text)
        except ValueError as error:
            raise wrong(str(error)) from None
        return text

    return check


def _bounded(value: int) -> int:
    if abs(value) >= 1 << 63:
        raise wrong("should be less than 2^63")
    return value


Int = Annotated[int, Strict(), AfterValidator(_bounded)]
Float = Annotated[float, Strict(), Field(allow_inf_nan=False)]
Bool = Annotated[bool, Strict()]
Text = Annotated[str, StringConstraints(min_length=1)]
NAME_PATTERN = r"^[A-Za-z0-9][A-Za-z0-9_.-]{0,62}$"

Name = Annotated[str, StringConstraints(pattern=NAME_PATTERN)]
Names = Annotated[tuple[Name, ...], AfterValidator(not_empty)]
Address = Annotated[str, AfterValidator(_readable(split))]
Url = Annotated[str, AfterValidator(_readable(check_url))]
Place = Annotated[
    Path,
    AfterValidator(Path.expanduser),
    PlainSerializer(Path.as_posix, return_type=str, when_used="json"),  # for any system
]
Share = Annotated[Float, Field(gt=0, le=1)]
Seconds = Annotated[Float, Field(gt=0)]
Rate = Annotated[str, AfterValidator(_readable(bits_per_second))]
Delay = Annotated[str, AfterValidator(_readable(microseconds))]
Duration = Annotated[str, BeforeValidator(_readable(duration))]
Period = Annotated[str, AfterValidator(_readable(seconds))]
Speed = Annotated[str, BeforeValidator(_readable(read_speed))]
Option = Annotated[str | int | float | bool, BeforeValidator(_scalar)]


def _spec(value: Any) -> Any:
    """Check that a value is NAME or {NAME: {OPTION: VALUE}}, and return it."""
    if isinstance(value, str):
        if not value:
            raise wrong("should not be empty")
        return value
    if not isinstance(value, dict) or len(value) != 1:
        raise wrong("should be a string, or one name with its options: {name: {option: value}}")
    ((name, options),) = value.items()
    if not isinstance(name, str) or not name:
        raise wrong("should have a name")
    if not isinstance(options, dict) or not all(isinstance(key, str) for key in options):
        raise wrong(f"should have options of {name} as keys and values")
    return value


Spec = Annotated[str | dict[str, dict[str, Any]], PlainValidator(_spec)]
"""A name, optionally with options; see `name_of` and `options_of`."""


_PROCESSOR = re.compile(r"auto|cpu|mps|cuda(:[0-9]{1,3})?")


def _processor(value: Any) -> Any:
    """Check that a value is a processor, or a mapping from nodes to processors, and return it."""
    for name in value.values() if isinstance(value, dict) else [value]:
        if not isinstance(name, str) or not _PROCESSOR.fullmatch(name):
            raise wrong("should be auto, cpu, cuda, cuda:N or mps, or a node's name -> one of them")
    return value


Processor = Annotated[str | dict[str, str], PlainValidator(_processor)]
"""The processor of all nodes, or the processor of each node by its name."""


def name_of(spec: str | dict[str, dict[str, Any]]) -> str:
    """Return the name in a `Spec`."""
    return spec if isinstance(spec, str) else next(iter(spec))


def options_of(spec: str | dict[str, dict[str, Any]]) -> dict[str, Any]:
    """Return the options in a `Spec`."""
    return {} if isinstance(spec, str) else next(iter(spec.values()))


MOST_WATTS = 1_000_000


def _by_pattern(value: Any) -> Any:
    if not isinstance(value, dict):
        raise wrong("should be a mapping from names of nodes, or patterns such as pi-*, to values")
    return value


Watts = Annotated[
    dict[Text, Annotated[Float, Field(gt=0, le=MOST_WATTS)]], BeforeValidator(_by_pattern)
]
Meter = Annotated[dict[Text, Text], BeforeValidator(_by_pattern)]
"""Values by the names of nodes, or by patterns of them."""


class Part(BaseModel):
    """A mapping in the configuration; unknown keys are errors."""

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False)
