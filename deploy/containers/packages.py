"""Installs the extras and packages that a topology needs into a volume, for all its containers."""

from __future__ import annotations

import re
import shutil
import sys
import tempfile
import tomllib
from collections.abc import Sequence
from contextlib import suppress
from importlib.metadata import distributions
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from hierfl.deploy.resolver import (
    CONFLICT_REMEDY,
    PackageResolver,
    RequirementConflict,
    ResolutionError,
    format_pins,
)
from hierfl.errors import ConfigError, RunFailed
from hierfl.migrate.compose_files import migrate_extras
from hierfl.package_paths import SOURCE_DIR
from hierfl.shipping.requirements import parse_requirements

IMAGE_EXTRAS = frozenset({"digits"})
"""The extras that deploy/Dockerfile installs."""

IMPORT_FOLDER_NAME = "site-packages"
"""The name, in the volume, of the folder that nodes have in PYTHONPATH."""

_INSTALLED_FILE_NAME = "installed.txt"
_TORCH_PIN_PATTERN = re.compile("torch(vision|audio)?==")
_INDEX_REMEDY = "Without a package index, use an image that has them: `hierfl docs containers`."


def install_packages(folder: Path, required: Sequence[str], optional: Sequence[str] = ()) -> None:
    """Install requirements into a folder, unless the folder has these requirements already.

    The requirements are resolved together with hierfl's own, and the image's versions are
    preferred. The folder gets only the packages that differ; for the nodes, these packages hide the
    image's versions. If the installation fails, the requirements of packages that the image has are
    dropped, with a warning.

    Args:
        folder: the volume.
        required: requirements for pip; `hierfl[EXTRA]` stands for the extra's requirements.
        optional: further requirements for pip; if these cannot be installed, there is only a
            warning.

    Raises:
        ConfigError: if a requirement is not valid.
        RunFailed: if a package that the image lacks cannot be installed.
    """
    in_image = {
        str(canonicalize_name(package.name)): package.version for package in distributions()
    }
    needed = _expand_extras(required)
    wanted = _expand_extras(optional)
    record = "\n".join([sys.version, *map(str, needed + wanted), "", *format_pins(in_image)])
    record_file = folder / _INSTALLED_FILE_NAME
    if record_file.exists() and record_file.read_text(encoding="utf-8") == record:
        return
    record_file.unlink(missing_ok=True)
    try:
        _replace_packages(folder, needed + wanted, in_image)
    except ResolutionError as error:
        _install_fewer_packages(folder, needed, wanted, in_image, error)
        if not isinstance(error, RequirementConflict):
            return  # the next start may reach the index
    record_file.write_text(record, encoding="utf-8")


def _install_fewer_packages(
    folder: Path,
    needed: list[Requirement],
    wanted: list[Requirement],
    in_image: dict[str, str],
    error: ResolutionError,
) -> None:
    """Install only what the nodes cannot start without, after the full installation has failed."""
    remedy = CONFLICT_REMEDY if isinstance(error, RequirementConflict) else _INDEX_REMEDY
    missing = [
        requirement for requirement in needed if canonicalize_name(requirement.name) not in in_image
    ]
    tried = needed + wanted
    for fewer in (needed, missing):
        if fewer == tried:
            continue
        tried = fewer
        with suppress(ResolutionError):
            _replace_packages(folder, fewer, in_image)
            dropped = (requirement for requirement in needed + wanted if requirement not in fewer)
            names = ", ".join(
                requirement.name
                for requirement in dropped
                if not _is_satisfied(requirement, in_image)
            )
            warning = f"warning: the nodes start without the requirements of {names}:"
            print(warning, error.message, remedy, sep="\n", file=sys.stderr)
            return
    raise RunFailed(f"the packages cannot be installed:\n{error.message}", remedy)


def _expand_extras(texts: Sequence[str]) -> list[Requirement]:
    """Parse requirements, and replace `hierfl[EXTRA]` by the extra's requirements."""
    requirements = []
    for requirement in parse_requirements(texts):
        # In an index, the name hierfl may be another project's.
        if requirement.name == "hierfl":
            for extra in migrate_extras(sorted(requirement.extras)):
                requirements += _expand_extras(_read_extra(extra))
        elif requirement.marker is None or requirement.marker.evaluate():
            requirements.append(requirement)
    return requirements


def _read_extra(extra: str) -> list[str]:
    """Return the requirements of an extra of hierfl."""
    text = (SOURCE_DIR / "pyproject.toml").read_text(encoding="utf-8")
    extras: dict[str, list[str]] = tomllib.loads(text)["project"]["optional-dependencies"]
    if extra not in extras:
        raise ConfigError("dependencies", f"hierfl has no extra {extra!r}")
    return extras[extra]


def _replace_packages(
    folder: Path, requirements: Sequence[Requirement], in_image: dict[str, str]
) -> None:
    """Replace the packages in a folder by those that the image lacks for these requirements.

    Raises:
        ResolutionError: if the requirements cannot be resolved or installed.
    """
    for entry in folder.iterdir():
        if entry.is_symlink():
            entry.unlink()
        elif entry.is_dir():
            shutil.rmtree(entry)
    if all(_is_satisfied(requirement, in_image) for requirement in requirements):
        return
    resolver = PackageResolver()
    texts = [f"hierfl @ {SOURCE_DIR.as_uri()}", *map(str, requirements)]
    # In the volume, so that uv links the files from its cache, and need not copy them.
    with tempfile.TemporaryDirectory(dir=folder) as cache:
        install = ["install", "--requirements", "-", "--cache-dir", cache]

        def plan_changes(*options: str) -> list[str]:
            plan = resolver.run_uv([*install, "--dry-run", *options], texts, folder)
            return re.findall(r"(?m)^ \+ (?!hierfl[ =])(.+)$", plan)

        changes = plan_changes()
        if any(map(_TORCH_PIN_PATTERN.match, changes)) and not resolver.has_own_index:
            # PyPI's build brings gigabytes of CUDA, so it is only the second choice.
            with suppress(ResolutionError):
                changes = plan_changes("--torch-backend=cpu")
                install.append("--torch-backend=cpu")
        if changes:
            print(f"installing {', '.join(changes)}", flush=True)
            # uv prints addresses without their passwords.
            by_url = {
                str(canonicalize_name(requirement.name)): str(requirement)
                for requirement in requirements
                if requirement.url
            }
            changes = [by_url.get(change.split()[0], change) for change in changes]
            # Nodes cannot write to the volume, so each start would compile the modules again.
            install += ["--no-deps", "--compile-bytecode", "--target", IMPORT_FOLDER_NAME]
            resolver.run_uv(install, changes, folder)


def _is_satisfied(requirement: Requirement, in_image: dict[str, str]) -> bool:
    """Return whether the version of the image's package alone shows that a requirement holds."""
    version = in_image.get(canonicalize_name(requirement.name))
    if version is None or requirement.extras or requirement.url:
        return False
    return requirement.specifier.contains(version, prereleases=True)
