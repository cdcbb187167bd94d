"""Tells an override under a former name from a user's own member that happens to have that name.

A subclass that was written after a renaming is free to use the former name, as in `self.scales =
np.ones(d)`, and must keep working, too.
"""

from __future__ import annotations

import inspect
from collections.abc import Collection, Mapping
from numbers import Number
from typing import Any


def is_own_member(subclass: type, former: str, present: str, value: Any, replaced: Any) -> bool:
    """Return whether a value under a former name cannot be meant to replace the present member.

    That holds for a value of another kind, for a method that takes other arguments or calls the
    present member, and for a private method that its class calls itself.

    Args:
        subclass: the user's class.
        former: the name under which the class, or one of its objects, has the value.
        present: the name of the present member.
        value: the user's value.
        replaced: the value of the present member; None: unknown.
    """
    kinds = {_classify_value(value), _classify_value(replaced)}
    if replaced is not None and len(kinds - {""}) == 2:
        return True
    if former.startswith("_") and (
        kinds != {"function"}
        or any(
            _uses_name(member, former) for member in vars(subclass).values() if member is not value
        )
    ):
        return True
    if inspect.isfunction(value) and inspect.isfunction(replaced):
        arguments = range(replaced.__code__.co_argcount)
        try:
            inspect.signature(value).bind(*arguments)
        except TypeError:
            return replaced.__code__.co_varnames[:1] == ("self",)
    return _uses_name(value, present)


def _classify_value(value: object) -> str:
    """Return a word for the kind of a value; "" if it could stand in for any kind."""
    if isinstance(value, type):
        return "class"
    if isinstance(value, str):
        return "text"
    if isinstance(value, Mapping):
        return "mapping"
    if hasattr(value, "encode") and hasattr(value, "decode"):
        return "codec"
    if isinstance(value, Collection | Number | None):
        return "data"
    return "function" if inspect.isfunction(value) or inspect.ismethod(value) else ""


def _uses_name(member: object, name: str) -> bool:
    function = member.fget if isinstance(member, property) else member
    return inspect.isfunction(function) and name in function.__code__.co_names
