"""Checks of Python and of the packages that hierfl requires."""

from __future__ import annotations

import platform
from collections.abc import Iterator
from importlib.metadata import Distribution, PackageNotFoundError, distribution, version

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

from hierfl.deploy.doctor.finding import Finding, failure, ok, warning
from hierfl.errors import pip_install

NAMED = ("hierfl", "flwr", "grpcio", "torch", "numpy")
"""The packages whose versions are always shown."""


def versions() -> Iterator[Finding]:
    """Compare the installed packages with the requirements in hierfl's metadata."""
    try:
        own = distribution("hierfl")
    except PackageNotFoundError:
        yield warning(
            "versions",
            f"{_installed()}; hierfl is not installed, so its requirements are not known.",
            "Install it with pip.",
        )
        return
    wrong = [*_unmet(own)]
    yield from wrong or [ok("versions", _installed())]


def _unmet(own: Distribution) -> Iterator[Finding]:
    """Yield the requirements that are not met, without those of extras."""
    python, wanted = platform.python_version(), own.metadata["Requires-Python"] or ""
    if not SpecifierSet(wanted).contains(python, prereleases=True):
        text = f"is {python}, and hierfl needs {wanted}."
        yield failure("python", text, "Create its venv with another one.")
    for need in map(Requirement, own.requires or ()):
        if need.marker and not need.marker.evaluate({"extra": ""}):
            continue
        remedy = pip_install(str(need))
        if (here := _version(need.name)) is None:
            yield failure(need.name, "is not installed.", remedy)
        elif not need.specifier.contains(here, prereleases=True):
            yield failure(need.name, f"is {here}, and hierfl needs {need.specifier}.", remedy)


def _installed() -> str:
    there = [f"{name} {here}" for name in NAMED if (here := _version(name))]
    return ", ".join([f"python {platform.python_version()} ({platform.machine()})", *there])


def _version(package: str) -> str | None:
    try:
        return version(package)
    except PackageNotFoundError:
        return None
