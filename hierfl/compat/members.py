"""Gives classes the former names of their methods and attributes: to read, to set and to override.

The classes that users' code builds on always have their former names. All other names were
internal, but a program that imports a class under its former name uses those names, too. The
aliases for internal names are installed when a process first uses a former name, so that other
processes do not pay for them.
"""

from __future__ import annotations

import functools
import sys
from types import ModuleType
from typing import Any

from hierfl.compat.former_members import MEMBERS
from hierfl.compat.import_callbacks import AFTER_IMPORT
from hierfl.compat.own_members import is_own_member
from hierfl.deprecation import warn_of_former_name


class FormerMemberAlias:
    """A descriptor that reads and sets a member under its present name, with a warning.

    Each class that defines the present member has an alias of its own, which looks only at that
    class and above. Otherwise `super().former()` in an override would call the override again.

    Args:
        home: the class that has the alias.
        former: the member's former name.
        present: the member's present name.
        label: how the warning names the member; the same in all subclasses, so that it warns once.
    """

    def __init__(self, home: type, former: str, present: str, label: str) -> None:
        self._home = home
        self._former = former
        self._present = present
        self._label = label

    def __get__(self, instance: object, owner: type) -> object:
        attributes = getattr(instance, "__dict__", {})
        if self._former in attributes:  # the user's own
            return attributes[self._former]
        if self._present in attributes:
            value = attributes[self._present]
        else:
            value = self._find_in_classes(instance, owner)
        warn_of_former_name(self._label, self._present)
        return value

    def __set__(self, instance: object, value: object) -> None:
        attributes = getattr(instance, "__dict__", {})
        # Before the constructor of the base class has run, the value can be meant for either name.
        is_early = not hasattr(instance, self._present)
        attributes.pop(self._former, None)
        if is_early or self._accept(type(instance), value, getattr(instance, self._present)):
            warn_of_former_name(self._label, self._present)
            setattr(instance, self._present, value)
            if not is_early:
                return
        attributes[self._former] = value

    def connect_subclass(self, subclass: type) -> None:
        """Give a subclass, and each of its mixins, both names of a member that has only one."""
        for kind in subclass.__mro__[: subclass.__mro__.index(self._home)]:
            members = vars(kind)
            if self._former not in members and self._present in members:
                alias = FormerMemberAlias(kind, self._former, self._present, self._label)
                setattr(kind, self._former, alias)
            elif self._former in members and self._present not in members and not _is_ours(kind):
                inherited = getattr(self._home, self._present, None)
                if self._accept(kind, members[self._former], inherited):
                    warn_of_former_name(self._label, self._present)
                    setattr(kind, self._present, members[self._former])

    def _find_in_classes(self, instance: object, owner: type) -> object:
        for kind in owner.__mro__[owner.__mro__.index(self._home) :]:
            if self._present in vars(kind):
                value = vars(kind)[self._present]
                return value.__get__(instance, owner) if hasattr(type(value), "__get__") else value
        return getattr(owner if instance is None else instance, self._present)

    def _accept(self, kind: type, value: object, replaced: object) -> bool:
        """Return whether a value under the former name replaces the member; if not, say so."""
        is_private = self._former.startswith("_")
        if _is_ours(kind) and not is_private:
            return True
        if not is_own_member(kind, self._former, self._present, value, replaced):
            return True
        if not is_private:
            own = f"{kind.__name__}.{self._former}"
            warn_of_former_name(self._label, f"{self._present}, which {own} does not replace")
        return False


@functools.cache
def read_members() -> dict[str, list[tuple[str, str, str]]]:
    """Return the class, the former name and the present name of renamed members, by module."""
    members: dict[str, list[tuple[str, str, str]]] = {}
    for line in MEMBERS.strip().splitlines():
        place, *pairs = line.split()
        module, _, class_name = place.partition(":")
        for pair in pairs:
            former, _, present = pair.partition("=")
            members.setdefault(module, []).append((class_name, former, present))
    return members


@functools.cache
def install_member_aliases() -> None:
    """Add the aliases to the modules that are loaded, and to those that will be."""
    AFTER_IMPORT.append(add_member_aliases)
    for name in sorted(read_members().keys() & sys.modules.keys()):
        add_member_aliases(sys.modules[name])


def add_member_aliases(module: ModuleType) -> None:
    """Add the aliases to the classes of a module, and to their present and future subclasses."""
    for class_name, former, present in read_members().get(module.__name__, []):
        owner = vars(module).get(class_name)  # missing while the module is being imported
        if owner is not None and not any(former in vars(kind) for kind in owner.__mro__):
            alias = FormerMemberAlias(owner, former, present, f"{class_name}.{former}")
            setattr(owner, former, alias)
            _watch_subclasses(owner)
            subclasses = owner.__subclasses__()
            for subclass in subclasses:
                alias.connect_subclass(subclass)
                subclasses += subclass.__subclasses__()


def connect_overrides(subclass: type) -> None:
    """Let all that a class defines under former names override the present members."""
    for kind in subclass.__mro__[1:]:
        for member in [*vars(kind).values()]:
            if isinstance(member, FormerMemberAlias):
                member.connect_subclass(subclass)


@functools.cache
def _watch_subclasses(owner: Any) -> None:
    """Call `connect_overrides` with each new subclass of a class."""
    original = vars(owner).get("__init_subclass__")

    def init_subclass(subclass: Any, /, **keywords: Any) -> None:
        if original is None:
            super(owner, subclass).__init_subclass__(**keywords)
        else:
            original.__func__(subclass, **keywords)
        connect_overrides(subclass)

    owner.__init_subclass__ = classmethod(init_subclass)


def _is_ours(kind: type) -> bool:
    return kind.__module__.startswith("hierfl.")
