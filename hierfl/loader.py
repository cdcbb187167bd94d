"""Imports the user's own models, data sets and algorithms, given as `module:attribute`."""

from __future__ import annotations

import difflib
import importlib
import importlib.util
import re
import sys
import traceback
from filecmp import cmp
from pathlib import Path
from types import ModuleType
from typing import Any

from hierfl.errors import ConfigError

_ONLY_HERE = (
    "Other processes cannot import what a script or notebook defines: put it into a module, or use "
    "runtime: memory."
)

_FOLDERS: list[Path] = []

imported: set[str] = set()
"""The modules that `load` has imported."""


def add_folder(folder: Path) -> None:
    """Add a folder, such as that of a topology, to the search path for the user's modules."""
    if folder in _FOLDERS:
        _FOLDERS.remove(folder)
    _FOLDERS.insert(0, folder)


def folders() -> list[Path]:
    """Return the search path for the user's modules; the current folder comes last."""
    return [*dict.fromkeys([*_FOLDERS, Path.cwd()])]


def load(reference: str, what: str, folder: Path | None = None) -> Any:
    """Import the object that `reference` names, e.g. `my_package.nets:build`.

    The attribute may be dotted (`my_package.algo:Family.signed`). The folders of `folders` are
    searched after all installed packages, so that a user's file cannot hide one of these. The
    folder of a Flower app is searched first, as in Flower.

    Args:
        reference: `module:attribute`.
        what: the configuration key with the reference, for error messages.
        folder: the folder of a Flower app; None: use `folders`.

    Raises:
        ConfigError: the reference has no colon, the module or the attribute cannot be imported, or
            the user's module has the same name as an installed one.
    """
    module_name, colon, attribute = reference.partition(":")
    places = [folder] if folder else folders()
    if not (colon and module_name and attribute):
        raise ConfigError(
            what,
            f"expected module:attribute, got {reference!r}",
            f"For example my_package.nets:build, with my_package in "
            f"{folder or 'the current directory'} or installed.",
        )
    _check_name(module_name, attribute, what)
    for place in places:
        if str(place) not in sys.path:
            sys.path.insert(0 if folder else len(sys.path), str(place))
            importlib.invalidate_caches()
    found: Any = _import(module_name, reference, what, places)
    imported.add(module_name)
    for part in attribute.split("."):
        try:
            found = getattr(found, part)
        except AttributeError:
            raise ConfigError(
                what,
                f"{module_name}{_origin(module_name)} has no attribute {attribute!r} "
                f"(in {reference!r})",
                _suggest(part, found) or (_ONLY_HERE if module_name == "__main__" else None),
            ) from None
    return found


def _check_name(name: str, attribute: str, what: str) -> None:
    """Raise ConfigError for the path of a file instead of the name of a module."""
    name = name.replace("\\", "/")
    if "/" not in name and not name.startswith(".") and not name.endswith(".py"):
        return
    parts = re.findall("[^/.]+", name.removesuffix(".py"))[-1 if name.startswith("/") else 0 :]
    raise ConfigError(
        what,
        f"{name!r} is not the name of a module",
        f"Did you mean {'.'.join(parts)}:{attribute}?" if parts else None,
    )


def _import(name: str, reference: str, what: str, places: list[Path]) -> ModuleType:
    _check_not_hidden(name, what, places)
    try:
        return importlib.import_module(name)
    except KeyboardInterrupt:
        raise
    except BaseException as error:
        if isinstance(error, ModuleNotFoundError) and f"{name}.".startswith(f"{error.name}."):
            raise ConfigError(
                what,
                f"there is no module named {error.name!r} (in {reference!r})",
                f"Modules are looked for in {', '.join(map(str, places))} and among the installed "
                "packages.",
            ) from None
        raise _import_error(name, reference, what, error) from error


def _check_not_hidden(name: str, what: str, places: list[Path]) -> None:
    """Raise ConfigError if another module has the same name as the user's, and is no copy of it.

    An exported model has copies of the user's modules.
    """
    paths = [place.joinpath(*name.split(".")) for place in places]
    own = [f for p in paths for f in (Path(f"{p}.py"), p / "__init__.py") if f.is_file()]
    first = name.partition(".")[0]
    if not own:
        return
    root = own[0].parents[name.count(".") + (own[0].name == "__init__.py")]
    same = [place.parent / own[0].relative_to(root) for place in places_of(first)]
    if not any(file.is_file() and cmp(own[0], file, shallow=False) for file in same):
        raise ConfigError(
            what,
            f"{own[0]} is hidden by another module {first}{_origin(name)}",
            f"Rename your module, or put it into a package: my_package.{name}:...",
        )


def _origin(name: str) -> str:
    """Return " (part of hierfl)" for hierfl's modules, else ""."""
    return " (part of hierfl)" if name.partition(".")[0] == "hierfl" else ""


def places_of(name: str) -> list[Path]:
    """Return the files or folders of a top-level module or package."""
    try:
        spec = importlib.util.find_spec(name)
    except (ImportError, ValueError):  # it is being imported, or has no spec
        return []
    if spec is None:
        return []
    places = list(spec.submodule_search_locations or ())
    if spec.origin is not None and spec.has_location:  # a built-in module has none
        places = places or [spec.origin]
    return [Path(place) for place in places]


def _import_error(name: str, reference: str, what: str, error: BaseException) -> ConfigError:
    """Return the error for a module whose code raises an exception, with its location."""
    message = "".join(traceback.format_exception_only(error)).strip()
    frames = [
        frame
        for frame in traceback.extract_tb(error.__traceback__)
        if frame.filename != __file__ and "importlib" not in frame.filename
    ]
    where = f'\n  File "{frames[-1].filename}", line {frames[-1].lineno}' if frames else ""
    return ConfigError(
        what,
        f"importing {name} failed (for {reference!r}):{where}\n  {message}",
        f'For the full traceback, run: python -c "import {name}"',
    )


def _suggest(name: str, owner: object) -> str | None:
    public = [known for known in dir(owner) if not known.startswith("_")]
    close = difflib.get_close_matches(name, public, n=1)
    return f"Did you mean {close[0]!r}?" if close else None
