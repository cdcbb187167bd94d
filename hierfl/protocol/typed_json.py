"""Converts a peer's JSON to dataclasses, whose annotations say what is valid."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Annotated, Any, TypeVar

from pydantic import AfterValidator, Field, TypeAdapter, ValidationError

T = TypeVar("T")

MAX_COUNT = 2**63 - 1

Count = Annotated[int, Field(strict=True, ge=0, le=MAX_COUNT)]
Number = Annotated[float, Field(strict=True, allow_inf_nan=False)]
Amount = Annotated[Number, Field(ge=0)]
Text = Annotated[str, Field(strict=True)]
Many = Annotated[tuple[T, ...], Field(fail_fast=True)]

_adapter = cache(TypeAdapter)


def such_that(holds: Callable[[Any], bool], otherwise: str) -> AfterValidator:
    """Return an annotation that refuses the values for which a rule does not hold."""

    def check(value: T) -> T:
        if not holds(value):
            raise ValueError(otherwise)
        return value

    return AfterValidator(check)


def typed(kind: type[T], value: object) -> T:
    """Return a result of `json.loads` as a type; lists become tuples, and dicts dataclasses.

    Raises:
        ValueError: if it is not valid; the message has the place.
    """
    try:
        found: T = _adapter(kind).validate_python(value)  # type: ignore[arg-type]
    except ValidationError as error:
        first = error.errors(include_url=False, include_input=False)[0]
        raise ValueError(f"{'.'.join(map(str, first['loc']))}: {first['msg']}") from None
    return found
