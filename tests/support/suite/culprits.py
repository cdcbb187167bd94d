"""Names the packages whose versions make tests fail.

`make test-lowest` and `make test-newest` run it in their environments after failures. It installs
the version of constraints.txt of one package after another, and repeats the failed tests.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Collection, Iterable
from importlib.metadata import PackageNotFoundError, requires, version
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

FAILED = Path(".pytest_cache/v/cache/lastfailed")
MAX_FAILED_TESTS = 50
"""Failed tests that are repeated."""

TOGETHER = {"torch": ("torch", "torchvision")}
"""Packages that fit only certain versions of each other."""


def main() -> int:
    """Print what each package is to blame for; return the exit code."""
    failed = set([*json.loads(FAILED.read_text())][:MAX_FAILED_TESTS])
    tested, blamed = pinned(), False
    for name in sorted(direct() & tested.keys() - {"torchvision"}):
        group = TOGETHER.get(name, (name,))
        here = {package: version(package).partition("+")[0] for package in group}
        if all(here[package] == tested[package] for package in group):
            continue
        install(f"{package}=={tested[package]}" for package in group)
        fixed = failed - repeat(failed)
        install(f"{package}=={here[package]}" for package in group)
        if fixed:
            blamed = True
            print(f"{name} {here[name]}: these tests pass with {tested[name]}")
            print(*(f"  {test}" for test in sorted(fixed)), sep="\n", flush=True)
    if not blamed:
        print("no package alone is the reason")
    return 1


def pinned() -> dict[str, str]:
    """Return the versions of constraints.txt for this machine."""
    found = {}
    for line in Path("constraints.txt").read_text().splitlines():
        if line and not line.startswith("#"):
            requirement = Requirement(line)
            if requirement.marker is None or requirement.marker.evaluate():
                found[canonicalize_name(requirement.name)] = re.sub(
                    "^==", "", str(requirement.specifier)
                )
    return found


def direct() -> set[str]:
    """Return the installed packages that hierfl's pyproject.toml names."""
    found = set()
    for need in requires("hierfl") or ():
        name = canonicalize_name(Requirement(need).name)
        try:
            version(name)
        except PackageNotFoundError:
            continue
        found.add(name)
    return found


def install(needs: Iterable[str]) -> None:
    """Install packages here."""
    command = [sys.executable, "-m", "uv", "pip", "install", "-q"]
    subprocess.run([*command, "--python", sys.executable, *needs], check=True)


def repeat(tests: Collection[str]) -> set[str]:
    """Run tests, and return those that fail again."""
    command = [sys.executable, "-m", "pytest", "-q", "--no-header", "--tb=no", *tests]
    subprocess.run(command, stdout=subprocess.DEVNULL)
    return {*json.loads(FAILED.read_text())}


if __name__ == "__main__":
    sys.exit(main())
