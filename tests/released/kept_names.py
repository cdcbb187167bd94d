"""Decides whether a line of a release's names.txt can still be used as it was."""

from __future__ import annotations

import inspect
import pkgutil
import re
from contextlib import suppress
from pathlib import Path

from hierfl.config.renamed_keys import find_field_name
from tests.released.names import attributes, has_arguments_of_python

HERE = Path(__file__).parent

NOT_KEPT = (
    # What `grid.steps()` returns lacks two methods that only the link called.
    "hierfl.link.steps.StepRun.end ",
    "hierfl.link.steps.StepRun.lacks_base ",
    "hierfl.link.step_run.StepRun.end ",
    "hierfl.link.step_run.StepRun.lacks_base ",
    # The sixth position is `options` in fbc867d, and `zeros` since 5af5381.
    "hierfl.algorithms.base.Settings seed= steps= momentum= participation= tie= options= ",
)
"""How the lines of names.txt begin that do not hold."""


def can_be_called(value: object, arguments: list[str]) -> bool:
    """Whether the arguments of a line of names.txt go where they went, by position and by name."""
    signature = inspect.signature(value)
    if fields := getattr(value, "model_fields", None):  # a section takes former keys, too
        arguments = [
            re.sub(r"\w+", lambda key: find_field_name(key[0], fields), a) for a in arguments
        ]
    placed = [argument.rstrip("=") for argument in arguments[: arguments.index("*")]]
    try:
        signature.bind(**{argument: None for argument in arguments if argument[-1] not in "=*"})
        signature.bind_partial(
            **{argument.rstrip("="): None for argument in arguments if argument != "*"}
        )
        bound = signature.bind_partial(*placed).arguments
    except TypeError:
        return False
    moved = [former for present, former in bound.items() if present != former]
    return all(  # a position may get a new name, if its former one is still taken as a keyword
        parameter.kind is parameter.KEYWORD_ONLY
        for parameter in signature.parameters.values()
        if parameter.name in moved
    )


def is_kept(line: str) -> bool:
    name, *arguments = line.split()
    with suppress(AttributeError, ImportError):
        value = pkgutil.resolve_name(name)
        return not arguments or has_arguments_of_python(value) or can_be_called(value, arguments)
    with suppress(AttributeError, ImportError):
        kind, _, member = name.rpartition(".")
        owner = pkgutil.resolve_name(kind)
        member = find_field_name(member, getattr(owner, "model_fields", ()))
        return not arguments and member in attributes(owner)
    return False
