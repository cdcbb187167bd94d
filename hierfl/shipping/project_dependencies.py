"""Reads the dependencies of a user's project from its pyproject.toml."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from packaging.requirements import InvalidRequirement, Requirement

from hierfl.config.user_modules import (
    iter_imported_modules,
)
from hierfl.errors import ConfigError
from hierfl.shipping.code_bundle import read_project_file

_HIERFL_REQUIREMENT_PATTERN = re.compile(
    r"\s*hierfl(?![\w.-])\s*(\[(?P<extras>[^]]*)\])?", re.IGNORECASE
)


def read_dependencies(
    folder: Path, app_files: Iterable[Path] | None
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return a project's requirements without hierfl, and the extras of hierfl that they name.

    Args:
        folder: the folder of the app or of the modules.
        app_files: the files of a Flower app; None for modules.

    Raises:
        ConfigError: if pyproject.toml is not valid.
    """
    needed = _read_requirements(folder)
    if app_files is not None and not any(map(_imports_ray, app_files)):
        needed = tuple(map(_drop_simulation_extra, needed))
    requirements = []
    extras: set[str] = set()
    for text in needed:
        if match := _HIERFL_REQUIREMENT_PATTERN.match(text):
            extras.update(re.findall(r"[\w.-]+", match["extras"] or ""))
        else:
            requirements.append(text)
    return tuple(requirements), tuple(sorted(extras))


def _imports_ray(file: Path) -> bool:
    """Return whether a file is a module that imports Ray."""
    try:
        names = iter_imported_modules(file.read_bytes(), ()) if file.suffix == ".py" else ()
        return any(name.partition(".")[0] == "ray" for name in names)
    except (OSError, SyntaxError, ValueError):  # such a file cannot be imported
        return False


def _drop_simulation_extra(text: str) -> str:
    """Return a requirement without Flower's extra for simulations, which only installs Ray.

    >>> _drop_simulation_extra("flwr[simulation]>=1.20"), _drop_simulation_extra("a[simulation]")
    ('flwr>=1.20', 'a[simulation]')
    """
    with suppress(InvalidRequirement):  # `parse_requirements` reports it
        requirement = Requirement(text)
        if requirement.name.lower() == "flwr" and "simulation" in requirement.extras:
            requirement.extras.remove("simulation")
            return str(requirement)
    return text


def _read_requirements(root: Path) -> tuple[str, ...]:
    """Return the dependencies in pyproject.toml, which is beside the code or above `src`."""
    for folder in (root, root.parent) if root.name == "src" else (root,):
        if (file := folder / "pyproject.toml").is_file():
            project = read_pyproject(file).get("project", {})
            is_hierfl = project.get("name") == "hierfl"
            return () if is_hierfl else tuple(map(str, project.get("dependencies", ())))
    return ()


def read_pyproject(file: Path) -> dict[str, Any]:
    """Return the tables of a pyproject.toml; none if it is missing."""
    try:
        return tomllib.loads(read_project_file(file).decode()) if file.is_file() else {}
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise ConfigError(str(file), f"is not valid TOML: {error}") from None
