"""The functions of `hierfl.former_names`, which the import hook has replaced."""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import import_module
from importlib.machinery import ModuleSpec

from hierfl.compat.redirects import find_role_module
from hierfl.compat.table import read_table
from hierfl.deprecation import warn_of_former_name

MOVED = read_table().modules


def renamed(module: str, **names: str) -> Callable[[str], object]:
    """Return the `__getattr__` of a module that gives classes under their former names.

    Args:
        module: its name.
        names: former name -> present name, with its module if that is another one.
    """

    def find_name(name: str) -> object:
        if name not in names:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        warn_of_former_name(f"{module}.{name}", names[name])
        home, _, present = names[name].rpartition(".")
        return getattr(import_module(home or module), present)

    return find_name


def find_spec(name: str) -> ModuleSpec | None:
    """Return the spec of a module in a role under its former name."""
    role, _, inner = name.partition(".")
    is_ours = inner and sys.modules.get(role) is import_module(f"hierfl.{role}")
    return find_role_module(name) if is_ours else None
