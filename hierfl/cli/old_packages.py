"""Finds dependencies that are too old, as after installing an app that pins an earlier Flower.

This module must not import the packages that it checks.
"""

from __future__ import annotations

import sys
from collections.abc import Container
from importlib.metadata import PackageNotFoundError, version

from packaging.requirements import Requirement
from packaging.version import InvalidVersion, Version

from hierfl.errors import ConfigError, format_error, format_pip_command
from hierfl.version import read_own_project

ESSENTIAL_PACKAGES = ("click", "flwr", "typer")
"""The packages whose versions are checked before each command.

Other packages may work although they are old, so they are checked only after a failure.
"""


def exit_if_essentials_are_old() -> None:
    """Print an error and end the process if one of `ESSENTIAL_PACKAGES` is too old."""
    if find_old_packages(ESSENTIAL_PACKAGES):
        error = make_old_packages_error()
        print(format_error(error), file=sys.stderr)
        sys.exit(error.exit_code)


def find_old_packages(names: Container[str] | None = None) -> dict[Requirement, Version]:
    """Return the installed version of each dependency that is too old, among `names` or all."""
    found = {}
    for requirement in map(Requirement, read_own_project().get("dependencies", ())):
        if names is not None and requirement.name not in names:
            continue
        try:
            installed = Version(version(requirement.name) or "")
        except (PackageNotFoundError, InvalidVersion):  # PyTorch is optional; flwr may be nightly
            continue
        minima = [
            Version(clause.version) for clause in requirement.specifier if clause.operator == ">="
        ]
        if any(Version(installed.base_version) < minimum for minimum in minima):
            found[requirement] = installed
    return found


def make_old_packages_error(failure: Exception | None = None) -> ConfigError:
    """Return the error that lists all old packages, and a failure that they may have caused."""
    packages = find_old_packages()
    lines = ["these packages are too old for hierfl:"]
    for requirement, installed in packages.items():
        lines.append(f"  - {requirement.name} {installed} (needed: {requirement.specifier})")
    if failure is not None:
        lines.append(f"The command has failed with {type(failure).__name__}: {failure}")
    hint = (
        f"To upgrade them: {format_pip_command(*map(str, packages))}\n"
        "Installing a Flower app with its pins can cause this; see `hierfl docs flower-apps`."
    )
    return ConfigError("", "\n".join(lines), hint)
