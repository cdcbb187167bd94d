"""Finds out whether the code of a user's algorithm reads an option.

A run is planned before that code runs, so the code is searched for the option's name.
`WatchedOptions` notices the reads that this search misses, as with a computed name.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cached_property, partial, partialmethod
from types import CodeType, FunctionType, ModuleType
from typing import Any

_LIBRARIES = {"hierfl", "flwr", "numpy", "scipy", "torch", *sys.stdlib_module_names}


def is_named_in_code(algorithm_type: type, name: str) -> bool:
    """Return whether a class, or code or a constant that it refers to, contains a name.

    Libraries are not searched, and neither are dictionaries such as `option_defaults`.
    """
    pending: list[object] = [algorithm_type]
    seen: dict[int, object] = {}  # keeps the objects, so that no id is used again
    while pending:
        value = pending.pop()
        if isinstance(value, str) and value == name:
            return True
        if id(value) not in seen:
            seen[id(value)] = value
            pending += _list_references(value)
    return False


def _list_references(value: object) -> Iterable[object]:
    match value:
        case type() | FunctionType() if str(value.__module__).partition(".")[0] in _LIBRARIES:
            return ()
        case type():
            return [*value.__bases__, *vars(value).values()]
        case FunctionType():
            return _iter_function_references(value)
        case property():
            return [value.fget, value.fset]
        case staticmethod() | classmethod():
            return [value.__func__]
        case cached_property() | partial() | partialmethod():
            return [value.func]
        case tuple() | list() | set() | frozenset():
            return value
    return [getattr(value, "__wrapped__", None), type(value)] if callable(value) else ()


def _iter_function_references(function: FunctionType) -> Iterator[object]:
    names: set[str] = set()
    codes = [function.__code__]
    for code in codes:  # grows by the inner functions
        codes += [constant for constant in code.co_consts if isinstance(constant, CodeType)]
        names.update(code.co_names)
        yield from (*code.co_consts, *code.co_names, *code.co_varnames)
    yield function.__defaults__
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            yield cell.cell_contents
    for value in map(function.__globals__.get, names):
        yield from map(vars(value).get, names) if isinstance(value, ModuleType) else [value]


class WatchedOptions(dict[str, Any]):
    """An algorithm's options, which call `on_read` whenever the value of `option` is read."""

    def __init__(self, values: Mapping[str, Any], option: str, on_read: Callable[[], None]) -> None:
        super().__init__(values)
        self._option = option
        self._on_read = on_read

    def __getitem__(self, key: str) -> Any:
        if key == self._option:
            self._on_read()
        return super().__getitem__(key)

    def __iter__(self) -> Iterator[str]:
        # With this method, `**options` and copies go through `__getitem__`.
        return super().__iter__()

    def get(self, key: str, default: Any = None) -> Any:
        """Return the value of an option, or `default`."""
        return self[key] if key in self else default  # noqa: SIM401

    def items(self) -> Any:
        """Return all names and values."""
        self._on_read()
        return super().items()
