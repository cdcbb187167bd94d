"""Delays a reader's warnings about isolated values, so that a glitch gets only its own warning."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple

from hierfl.datastats.glitches import ColumnBulk
from hierfl.numerics.buffers import Array


class _IsolatedValues(NamedTuple):
    column: str
    values: Array
    warn: Callable[[], object]


_HELD: ContextVar[list[_IsolatedValues] | None] = ContextVar("isolated values", default=None)


@contextmanager
def hold_isolated_values() -> Iterator[None]:
    """Delay the warnings about isolated values, which may turn out to be glitches."""
    held: list[_IsolatedValues] = []
    token = _HELD.set(held)
    try:
        yield
    finally:
        _HELD.reset(token)
        for found in held:
            found.warn()


def report_isolated_values(column: str, values: Array, warn: Callable[[], object]) -> None:
    """Call `warn` for a column's isolated values, [k]; within `hold_isolated_values`, later."""
    if (held := _HELD.get()) is None:
        warn()
    else:
        held.append(_IsolatedValues(column, values, warn))


def drop_isolated_values(column: str, bulk: ColumnBulk) -> None:
    """Drop the held warnings about a column's glitches, since these have their own warning."""
    if held := _HELD.get():
        held[:] = [
            found
            for found in held
            if found.column != column or not bulk.find_outside(found.values).all()
        ]
