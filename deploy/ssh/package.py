"""Builds a wheel from the running hierfl, however it was installed, for hosts that lack it."""

from __future__ import annotations

import hashlib
import io
import os
import tomllib
import zipfile
from base64 import urlsafe_b64encode
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from packaging.version import Version

from hierfl.deploy.ssh.versions import HostVersions, resolve_host_versions
from hierfl.errors import ConfigError
from hierfl.package_paths import BUNDLED_PATHS, PACKAGE_DIR, SOURCE_DIR

PACKAGED_SUFFIXES = {
    ".html",
    ".json",
    ".md",
    ".proto",
    ".py",
    ".pyi",
    ".toml",
    ".txt",
    ".typed",
    ".yaml",
}
"""The file types that go into the wheel; other files in a clone may be private keys."""

TOP_LEVEL_FILES = {
    "hierfl_former_names.pth": "compat/former_names.pth",
    "_hierfl_former_roles.py": "compat/former_roles.py",
}
"""Files at the top level of the wheel -> their paths inside the package in a source clone."""


@dataclass(frozen=True)
class InstallPackage:
    """What pip installs on a host.

    Attributes:
        name: the wheel's file name.
        wheel: the wheel's bytes.
        constraints: a constraints file for its dependencies; empty: pip chooses.
        requirements: further pip requirements of the user's own code.
        extras: the extras of hierfl that the host's nodes need.
        versions: the versions that were chosen for `requirements`, and are in `constraints`.
        preferences: a constraints file that pip tries first, for platforms without chosen versions.
    """

    name: str
    wheel: bytes
    constraints: bytes
    requirements: tuple[str, ...] = ()
    extras: tuple[str, ...] = ()
    versions: HostVersions | None = None
    preferences: bytes = b""

    def compute_fingerprint(self) -> str:
        """Return the SHA-256, in hex, of the wheel, constraints, requirements and extras."""
        texts = (*self.requirements, *(f"[{extra}]" for extra in self.extras))
        parts = (self.wheel, self.constraints, *(text.encode() for text in texts))
        return hashlib.sha256(b"".join(hashlib.sha256(p).digest() for p in parts)).hexdigest()


def prepare_install_package(
    wheel: Path | None,
    constraints: Path | None,
    requirements: tuple[str, ...] = (),
    extras: tuple[str, ...] = (),
    former: HostVersions | None = None,
) -> InstallPackage:
    """Return the given wheel, or one of the running version with its constraints.

    Args:
        wheel: a wheel of hierfl; None: a wheel is built from the running version.
        constraints: a constraints file; None: the running version's constraints if `wheel` is None
            too, else no constraints. Those of the running version yield to `requirements`.
        requirements: what the user's own code needs, for pip.
        extras: the extras of hierfl that any host needs.
        former: the versions of the last deployment, which are kept unless an argument has changed.

    Raises:
        ConfigError: if a file cannot be read, or the requirements conflict.
    """
    if wheel is None:
        name, content = build_running_wheel()
    else:
        name = wheel.name
        content = _read_option_file("--wheel", wheel)
    limits = b"" if constraints is None else _read_option_file("--constraints", constraints)
    tested = read_tested_versions() if wheel is None and constraints is None else ""
    if not requirements:
        return InstallPackage(name, content, limits or tested.encode())
    package = InstallPackage(name, content, limits, requirements, extras)
    versions = former or HostVersions()
    fingerprint = package.compute_fingerprint()
    if versions.fingerprint != fingerprint:
        versions = resolve_host_versions(
            (name, content),
            extras,
            requirements,
            limits=limits,
            tested=tested,
            former=versions,
            fingerprint=fingerprint,
        )
    return replace(
        package,
        constraints=versions.format_constraints().encode() + limits,
        versions=versions,
        preferences=versions.format_preferences(tested).encode(),
    )


def read_tested_versions() -> str:
    """Return the constraints file with the versions that the running hierfl is tested with."""
    return (SOURCE_DIR / "constraints.txt").read_text(encoding="utf-8")


def _read_option_file(option: str, file: Path) -> bytes:
    try:
        return file.read_bytes()
    except OSError as error:
        raise ConfigError(option, f"{file} cannot be read: {error.strerror}") from None


# -- the wheel ------------------------------------------------------------------------------------


def build_running_wheel() -> tuple[str, bytes]:
    """Return the running version as a wheel: its file name and its bytes.

    The same files give the same bytes. The format is described in
    https://packaging.python.org/en/latest/specifications/binary-distribution-format/.
    """
    files = {f"hierfl/{path}": content for path, content in _read_package_files().items()}
    for name, source in TOP_LEVEL_FILES.items():
        file = PACKAGE_DIR / source  # in a clone; an installation has it beside the package
        files[name] = (file if file.exists() else PACKAGE_DIR.with_name(name)).read_bytes()
    project = tomllib.loads(files["hierfl/pyproject.toml"].decode())["project"]
    release = f"hierfl-{Version(project['version'])}"
    tag = "py3-none-any"
    texts = {
        "METADATA": "".join(f"{line}\n" for line in _iter_metadata_lines(project)),
        "WHEEL": f"Wheel-Version: 1.0\nGenerator: hierfl\nRoot-Is-Purelib: true\nTag: {tag}\n",
        "entry_points.txt": "[console_scripts]\n"
        + "".join(f"{name} = {place}\n" for name, place in project["scripts"].items()),
    }
    files |= {f"{release}.dist-info/{name}": text.encode() for name, text in texts.items()}
    record = f"{release}.dist-info/RECORD"
    lines = [
        f"{path},{_format_record_hash(content)},{len(content)}\n" for path, content in files.items()
    ]
    files[record] = "".join([*lines, f"{record},,\n"]).encode()
    stream = io.BytesIO()
    with zipfile.ZipFile(stream, "w") as archive:
        for path, content in files.items():
            entry = zipfile.ZipInfo(path)  # has a fixed timestamp, so the wheel is reproducible
            entry.external_attr = 0o100644 << 16
            archive.writestr(entry, content, zipfile.ZIP_DEFLATED)
    return f"{release}-{tag}.whl", stream.getvalue()


def _read_package_files() -> Mapping[str, bytes]:
    """Return the contents of the package's files, by their paths in it."""
    found = {SOURCE_DIR / name: name for name in BUNDLED_PATHS if (SOURCE_DIR / name).is_file()}
    for top, above in [
        (PACKAGE_DIR, PACKAGE_DIR),
        *((SOURCE_DIR / name, SOURCE_DIR) for name in BUNDLED_PATHS),
    ]:
        for folder, _, names in os.walk(top):
            for file in (Path(folder, name) for name in names):
                found[file] = file.relative_to(above).as_posix()
    files = sorted((name, file) for file, name in found.items() if file.suffix in PACKAGED_SUFFIXES)
    return {name: file.read_bytes() for name, file in files}


def _iter_metadata_lines(project: Mapping[str, Any]) -> Iterator[str]:
    """Yield the lines of a wheel's METADATA from the `project` table of pyproject.toml."""
    yield "Metadata-Version: 2.1"
    yield "Name: hierfl"
    yield f"Version: {Version(project['version'])}"
    yield f"Requires-Python: {project['requires-python']}"
    yield from (f"Requires-Dist: {need}" for need in project["dependencies"])
    for extra, needs in project["optional-dependencies"].items():
        yield f"Provides-Extra: {extra}"
        yield from (f"Requires-Dist: {need}; extra == '{extra}'" for need in needs)


def _format_record_hash(content: bytes) -> str:
    """Return a file's hash in the format of a wheel's RECORD file."""
    return "sha256=" + urlsafe_b64encode(hashlib.sha256(content).digest()).decode().rstrip("=")
