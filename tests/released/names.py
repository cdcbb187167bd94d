"""Finds the names that users can reach, of which documented.py prints the public ones.

They are the names in `__all__`, the names in the manual and examples, and the classes that these
take and return. A line has a name and its arguments; `=` marks those that have a default.
"""

from __future__ import annotations

import inspect
import pkgutil
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from enum import EnumType
from functools import cache
from pathlib import Path
from typing import get_origin

import hierfl


def bases(kind: type) -> list[type]:
    return [base for base in kind.__mro__ if base.__module__.startswith("hierfl")]


@cache
def attributes(kind: type) -> set[str]:
    """Return the public attributes of a class and of its objects."""
    found = set()
    for base in bases(kind):
        found |= {*vars(base), *inspect.get_annotations(base)}
        with suppress(OSError):  # a generated class
            for targets in re.findall(r"(?m)^ +(self\..*?)(?:: .*)? = ", inspect.getsource(base)):
                found |= {*re.findall(r"(?:^|, )self\.(\w+)", targets)}
    return {name for name in found if not name.startswith("_")}


def has_arguments_of_python(value: object) -> bool:
    """Whether a value is an enum or a type alias, whose arguments change with Python's version."""
    return isinstance(value, EnumType) or get_origin(value) is not None


def arguments(value: object) -> list[str]:
    """Return the arguments of a function or class, with `*` after those that have a position."""
    if has_arguments_of_python(value):
        return []
    try:
        found = inspect.signature(value).parameters.values()
    except (TypeError, ValueError):  # no function, or a class of Python's own
        return []
    words = []
    for parameter in found:
        word = parameter.name
        if parameter.default is not parameter.empty:
            word += "="
        words.append((parameter.kind, word))
    placed = [word for kind, word in words if kind < inspect.Parameter.VAR_POSITIONAL]
    return [*placed, "*", *(word for kind, word in words if kind is inspect.Parameter.KEYWORD_ONLY)]


def classes_of(value: object) -> Iterator[str]:
    """Yield the names of our classes in the annotations of a function or a class."""
    owners = [value]
    if inspect.isclass(value):
        members = [vars(base)[n] for base in bases(value) for n in vars(base) if n[0] != "_"]
        owners = [*bases(value), *(getattr(member, "fget", member) for member in members)]
    for owner in owners:
        if inspect.isfunction(owner) or inspect.isclass(owner):
            hints = [hint for n, hint in inspect.get_annotations(owner).items() if n[0] != "_"]
            for word in re.findall(r"\b[A-Z]\w+", str(hints)):
                kind = getattr(sys.modules[owner.__module__], word, None)
                if inspect.isclass(kind) and bases(kind):
                    yield f"{kind.__module__}.{kind.__name__}"


def list_exported_names() -> Iterator[str]:
    packages = [
        module_info.name
        for module_info in pkgutil.walk_packages(hierfl.__path__, "hierfl.")
        if module_info.ispkg
    ]
    for package in ["hierfl", *packages]:
        yield from (f"{package}.{n}" for n in getattr(pkgutil.resolve_name(package), "__all__", ()))


def named() -> Iterator[str]:
    yield from list_exported_names()
    root = Path(hierfl.__file__).parents[1]
    pages = [*root.glob("*.md"), *root.glob("docs/**/*.md"), *root.glob("examples/**/*.py")]
    text = "".join(file.read_text(encoding="utf-8") for file in sorted(pages))
    for module, names in re.findall(r"from (hierfl[\w.]*) import \(?([\w, ]+)", text):
        yield from (f"{module}.{name.strip()}" for name in names.split(","))
    yield from re.findall(r"\bhierfl(?:\.\w+)+", text)


def read_names(pattern: str) -> set[str]:
    """Return the names in the lists that match a pattern in this folder."""
    files = Path(__file__).parent.glob(pattern)
    return {line.split()[0] for file in files for line in file.read_text().splitlines()}


def read_public_names() -> set[str]:
    """Return the names that a release has offered, and those that the next one is to add."""
    return set().union(*map(read_names, ["*/names.txt", "*/documented.txt", "unreleased.txt"]))


def lines() -> Iterator[str]:
    names, seen = [*named()], set()
    for name in names:
        try:
            value = pkgutil.resolve_name(name)
        except (AttributeError, ImportError, ValueError):  # a file, such as hierfl.yaml
            continue
        yield " ".join([name, *arguments(value)])
        if id(value) not in seen:
            seen.add(id(value))
            names += classes_of(value)
            for member in attributes(value) if inspect.isclass(value) else ():
                yield " ".join([f"{name}.{member}", *arguments(getattr(value, member, None))])
