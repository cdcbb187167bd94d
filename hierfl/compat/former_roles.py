"""Finds `clients`, `cloud`, `deploy` and `edge`, which were packages beside `hierfl` at first.

An installation has this file beside the package as `_hierfl_former_roles`, and `former_names.pth`
imports it into every Python process. A role exists only for code that asks for a module that the
role really had, such as `cloud.views`, and a user's own `cloud` always comes first.

Python imports `cloud` before `cloud.views`, and does not tell a finder what will follow. So the
finder reads the request from the importing frames, once all other finders have failed.
"""

import os
import sys

TYPE_CHECKING = False  # type checkers assume True; the import of typing would take time
if TYPE_CHECKING:
    from collections.abc import Iterator
    from importlib.machinery import ModuleSpec
    from types import CodeType, FrameType

ROLE_MODULES = {
    "clients": "bench client_app device joining main masked parallel pause personal replica shared "
    "state",
    "cloud": "early_stopping enrolment evaluation exporters farewell files initial_state main "
    "metrics metrics_file notify observers presence progress record server_app status strategy "
    "training views write_file",
    "deploy": "containers doctor experiments flower launcher loadtest project replay ssh stock_app "
    "testbed",
    "edge": "buffer_mean client_app cluster device_presence device_sync enrolment forwarding "
    "in_order inner_node joining journal main masked_voting overlap phases region region_phases "
    "region_state replica settings steps totals trained turnout voting",
}
"""The modules directly in each role, in any release that could be imported in this way."""

EMPTY_ROLE_ORIGIN = "a former package of hierfl"

IMPORTING_PACKAGES = ("_frozen_importlib", "importlib", "pkgutil", "runpy")
"""The parts of the standard library that import a module whose name they get as a string."""


class EmptyRoleFinder:
    """Gives an empty package for the name of a role, after all other finders have failed."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> "ModuleSpec | None":
        """Return the spec of an empty package; None unless a role of hierfl is asked for."""
        if name not in ROLE_MODULES:
            return None
        # Finders that were added later, such as the finders of editable installations, come first,
        # too.
        for finder in sys.meta_path[sys.meta_path.index(EmptyRoleFinder) + 1 :]:
            if hasattr(finder, "find_spec") and (spec := finder.find_spec(name, None)):
                return spec
        if not _is_role_requested(name, sys._getframe(1)):
            return None
        from importlib.machinery import ModuleSpec

        return ModuleSpec(name, None, origin=EMPTY_ROLE_ORIGIN, is_package=True)


class RoleModuleFinder:
    """Finds the modules in a role, before Python would import their files a second time."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> "ModuleSpec | None":
        """Return the spec of a module that is now below `hierfl`; None for all others."""
        role = name.partition(".")[0]
        if not (_is_module_of_role(name, role) and _is_hierfl_role(role)):
            return None
        from hierfl.compat.redirects import find_role_module

        return find_role_module(name)


def _is_module_of_role(name: str, role: str) -> bool:
    """Return whether a dotted name is, or is in, a module that a role had."""
    package, _, inner = name.partition(".")
    return package == role and inner.partition(".")[0] in ROLE_MODULES.get(role, "").split()


def _is_role_requested(role: str, frame: "FrameType | None") -> bool:
    """Return whether the importing code names a role's module, or both the role and hierfl."""
    arguments: list[str] = []
    while frame and str(frame.f_globals.get("__name__")).partition(".")[0] in IMPORTING_PACKAGES:
        arguments += [value for value in frame.f_locals.values() if isinstance(value, str)]
        frame = frame.f_back
    imports = [*_iter_imported_names(frame.f_code)] if frame else []
    if role in imports and any(name.partition(".")[0] == "hierfl" for name in imports):
        return True
    return any(_is_module_of_role(name, role) for name in arguments + imports)


def _iter_imported_names(code: "CodeType") -> "Iterator[str]":
    """Yield the names in the import statements of some code; `from a import b` gives `a.b`."""
    from dis import get_instructions
    from itertools import pairwise

    instructions = (
        instruction
        for instruction in get_instructions(code)
        if instruction.opname != "EXTENDED_ARG"
    )
    for from_list, instruction in pairwise(instructions):
        if instruction.opname != "IMPORT_NAME":
            continue
        if isinstance(from_list.argval, tuple):
            yield from (f"{instruction.argval}.{name}" for name in from_list.argval)
        else:
            yield instruction.argval


def _is_hierfl_role(role: str) -> bool:
    """Return whether an imported package is the empty one, or the folder in a clone of hierfl."""
    origin = getattr(getattr(sys.modules.get(role), "__spec__", None), "origin", None)
    if origin is None:
        return False
    clone = os.path.dirname(os.path.dirname(origin))
    return origin == EMPTY_ROLE_ORIGIN or os.path.isfile(f"{clone}/hierfl/compat/former_roles.py")


def install_role_finders() -> None:
    """Let this process import the roles by their former names."""
    if RoleModuleFinder not in sys.meta_path:  # a virtual environment reads .pth files twice
        sys.meta_path.insert(0, RoleModuleFinder)
        sys.meta_path.append(EmptyRoleFinder)
