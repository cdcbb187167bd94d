"""Checks that the installed Python and packages meet hierfl's requirements."""

from __future__ import annotations

import platform
from collections.abc import Collection, Iterator
from importlib.metadata import Distribution, PackageNotFoundError, distribution, version

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

from hierfl.config import Config
from hierfl.deploy.doctor.finding import (
    DoctorFinding,
    make_failure,
    make_ok,
    make_warning,
)
from hierfl.errors import format_pip_command
from hierfl.shipping.requirements import list_extra_rules

ALWAYS_SHOWN_PACKAGES = ("hierfl", "flwr", "grpcio", "torch", "numpy")
"""The packages whose versions are always shown."""


def check_versions() -> Iterator[DoctorFinding]:
    """Compare the installed packages with the requirements in hierfl's metadata."""
    try:
        hierfl_package = distribution("hierfl")
    except PackageNotFoundError:
        yield make_warning(
            "versions",
            f"{_format_installed_versions()}; hierfl is not installed, so its requirements are "
            "not known.",
            "Install it with pip.",
        )
        return
    unmet = [*_find_unmet_requirements(hierfl_package)]
    yield from unmet or [make_ok("versions", _format_installed_versions())]


def check_extras(config: Config, roles: Collection[str]) -> Iterator[DoctorFinding]:
    """Yield a failure for each extra that nodes with these roles need, and that is incomplete."""
    try:
        requirements = [*map(Requirement, distribution("hierfl").requires or ())]
    except PackageNotFoundError:  # `check_versions` reports it
        return
    for rule in list_extra_rules(config, roles):
        if rule.is_optional or rule.key.startswith("metrics."):  # `check_exporters` imports these
            continue
        missing = [
            requirement.name
            for requirement in requirements
            if requirement.marker
            and requirement.marker.evaluate({"extra": rule.extra})
            and _get_installed_version(requirement.name) is None
        ]
        if missing:
            text = f"needs {' and '.join(missing)}, which this machine lacks."
            yield make_failure(rule.key, text, format_pip_command(f"hierfl[{rule.extra}]"))


def _find_unmet_requirements(hierfl_distribution: Distribution) -> Iterator[DoctorFinding]:
    """Yield a failure for each unmet requirement of hierfl; extras are not checked."""
    python = platform.python_version()
    wanted = hierfl_distribution.metadata["Requires-Python"] or ""
    if not SpecifierSet(wanted).contains(python, prereleases=True):
        text = f"is {python}, and hierfl needs {wanted}."
        yield make_failure("python", text, "Create the venv with a supported Python.")
    for requirement in map(Requirement, hierfl_distribution.requires or ()):
        if requirement.marker and not requirement.marker.evaluate({"extra": ""}):
            continue
        remedy = format_pip_command(str(requirement))
        if (installed := _get_installed_version(requirement.name)) is None:
            yield make_failure(requirement.name, "is not installed.", remedy)
        elif not requirement.specifier.contains(installed, prereleases=True):
            yield make_failure(
                requirement.name,
                f"is {installed}, and hierfl needs {requirement.specifier}.",
                remedy,
            )


def _format_installed_versions() -> str:
    installed = [
        f"{name} {number}"
        for name in ALWAYS_SHOWN_PACKAGES
        if (number := _get_installed_version(name))
    ]
    return ", ".join([f"python {platform.python_version()} ({platform.machine()})", *installed])


def _get_installed_version(package: str) -> str | None:
    try:
        return version(package)
    except PackageNotFoundError:
        return None
