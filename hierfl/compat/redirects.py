"""Leads from a former module or name to the present one, as the table of former names says."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.abc import InspectLoader, Loader
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import CodeType, ModuleType
from typing import cast

from hierfl.compat.members import install_member_aliases
from hierfl.compat.removed_names import REMOVED_NAMES
from hierfl.compat.table import read_table
from hierfl.deprecation import warn_of_former_name


def find_former_name(module: str, name: str) -> object:
    """Return what a present module had under a name, with a warning.

    Raises:
        AttributeError: if the table of former names does not have the name.
    """
    table = read_table()
    if place := table.names.get(module, {}).get(name):
        warn_of_former_name(f"{module}.{name}", place.replace(":", "."))
        install_member_aliases()
        return _import_place(place)
    if f"{module}.{name}" in table.modules:
        return import_module(f"{module}.{name}")
    raise AttributeError(f"module {module!r} has no attribute {name!r}")


def find_former_module(name: str) -> ModuleSpec | None:
    """Return the spec of a module that is gone; None if no release had it."""
    table = read_table()
    successor = table.find_successor(name)
    present = _find_present_spec(successor) if successor else None
    is_package = table.has_modules_in(name)
    if present is None:
        if not is_package and name not in table.names:
            return None
        return ModuleSpec(name, FormerModuleLoader(name, None), is_package=is_package)
    is_package = is_package or present.submodule_search_locations is not None
    loader = FormerModuleLoader(name, present.name)
    return ModuleSpec(name, loader, origin=present.origin, is_package=is_package)


def find_role_module(name: str) -> ModuleSpec | None:
    """Return the spec of a module such as `cloud.views`, which is now below `hierfl`."""
    present = _find_present_spec(f"hierfl.{name}")
    if present is None:
        return None
    is_package = present.submodule_search_locations is not None
    return ModuleSpec(name, RoleModuleLoader(name), origin=present.origin, is_package=is_package)


def _find_present_spec(name: str) -> ModuleSpec | None:
    try:
        return find_spec(name)
    except ModuleNotFoundError as error:
        if f"{name}.".startswith(f"{error.name}."):  # a package above it is missing
            return None
        raise


def _import_place(place: str) -> object:
    module, _, name = place.partition(":")
    return getattr(import_module(module), name)


class RedirectingLoader(Loader):
    """Gives the module that is imported under its present name, so that classes stay the same.

    Args:
        former: the name that is imported.
        successor: the present name; None if no module has taken the former module's place.
    """

    def __init__(self, former: str, successor: str | None) -> None:
        self._former = former
        self._successor = successor

    def warn_of_move(self) -> None:
        """Warn that the module has another name now."""
        warn_of_former_name(self._former, str(self._successor))

    def exec_module(self, module: ModuleType) -> None:
        self.warn_of_move()
        # The import system returns what it finds here afterwards.
        sys.modules[self._former] = import_module(str(self._successor))

    def get_code(self, name: str) -> CodeType | None:
        """Return the code of the successor, for `python -m`."""
        spec = find_spec(self._successor) if self._successor else None
        if spec is None:
            return None
        self.warn_of_move()
        return cast("InspectLoader", spec.loader).get_code(spec.name)


class RoleModuleLoader(RedirectingLoader):
    """Loads a module of `clients`, `cloud`, `deploy` or `edge` from below `hierfl`."""

    def __init__(self, former: str) -> None:
        super().__init__(former, f"hierfl.{former}")

    def warn_of_move(self) -> None:
        if self._former.count(".") == 1:  # otherwise its package has warned
            super().warn_of_move()


class FormerModuleLoader(RedirectingLoader):
    """Loads a module that is gone.

    If the successor has all names of the former module, the import gives the successor itself.
    Otherwise, and for packages, the import gives a separate module, which looks each name up.
    """

    def __init__(self, former: str, successor: str | None) -> None:
        super().__init__(former, successor)
        self._places = read_table().names.get(former, {})
        self._removed = REMOVED_NAMES.get(former, [])

    def warn_of_move(self) -> None:
        exceptions = [
            f"{name} is {place.replace(':', '.')}"
            for name, place in self._places.items()
            if not name.startswith("_")
        ]
        if self._removed:
            exceptions.append(f"these internal names were removed: {', '.join(self._removed)}")
        if exceptions:
            beginning = f"{self._successor}, but" if self._successor else "gone:"
            warn_of_former_name(self._former, f"{beginning} {', '.join(exceptions)}")
        elif self._successor and self._former in read_table().modules:
            super().warn_of_move()  # without a line of its own, its package has warned

    def exec_module(self, module: ModuleType) -> None:
        install_member_aliases()
        has_same_names = not self._places and not self._removed
        if self._successor and has_same_names and "__path__" not in vars(module):
            super().exec_module(module)
            return
        self.warn_of_move()
        vars(module).update(__getattr__=self._find_name, __dir__=self._list_names)

    def _find_name(self, name: str) -> object:
        if name in self._places:
            return _import_place(self._places[name])
        if name in self._removed:
            raise AttributeError(f"{self._former}.{name} was internal, and has been removed")
        if name == "__all__":
            return [known for known in self._list_names() if not known.startswith("_")]
        if self._successor and not name.startswith("__"):
            successor = import_module(self._successor)
            if f"{self._former}.{name}" in read_table().names:  # a submodule with former names
                return import_module(f"{self._former}.{name}")
            if hasattr(successor, name):
                return getattr(successor, name)
        raise AttributeError(f"module {self._former!r} has no attribute {name!r}")

    def _list_names(self) -> list[str]:
        names = set(self._places)
        if self._successor:
            successor = import_module(self._successor)
            names.update(getattr(successor, "__all__", None) or vars(successor))
        names.difference_update(self._removed)
        return sorted(name for name in names if not name.startswith("__"))
