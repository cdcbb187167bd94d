"""The wheel that is sent to hosts: the running version, and nothing else that lies beside it."""

from __future__ import annotations

import hashlib
import io
import zipfile
from base64 import urlsafe_b64encode
from importlib.metadata import Distribution, distribution, distributions
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from hierfl import __version__
from hierfl.deploy.ssh import package as module
from hierfl.deploy.ssh.package import InstallPackage, prepare_install_package
from hierfl.errors import ConfigError


@pytest.fixture
def made() -> InstallPackage:
    return prepare_install_package(None, None)


def unpacked(made: InstallPackage, folder: Path) -> Distribution:
    """Install the wheel into a folder as pip does."""
    with zipfile.ZipFile(io.BytesIO(made.wheel)) as archive:
        archive.extractall(folder)
    (found,) = distributions(path=[str(folder)])
    return found


@pytest.mark.medium
def test_the_wheel_has_the_metadata_of_the_local_installation(
    made: InstallPackage, tmp_path: Path
) -> None:
    there, here = unpacked(made, tmp_path), distribution("hierfl")
    assert (there.name, there.version) == (here.name, __version__)
    assert made.name == f"hierfl-{__version__}-py3-none-any.whl"
    assert needs(there) == needs(here) and len(needs(here)) > 20
    assert there.metadata["Requires-Python"] == here.metadata["Requires-Python"]
    assert {*there.metadata.get_all("Provides-Extra", ())} == {
        *here.metadata.get_all("Provides-Extra", ())
    }
    assert [*there.entry_points] == [*here.entry_points]
    assert b"\ntorch==" in made.constraints


def needs(of: Distribution) -> set[tuple[str, str]]:
    """Return its requirements without versions and `dev`, which is made of other extras."""
    found = {(need.name, str(need.marker)) for need in map(Requirement, of.requires or ())}
    return {(name, marker) for name, marker in found if "dev" not in marker}


@pytest.mark.medium
def test_the_wheels_record_lists_all_files_with_their_hashes(
    made: InstallPackage, tmp_path: Path
) -> None:
    there = unpacked(made, tmp_path)
    files = {file for file in tmp_path.rglob("*") if file.is_file()}
    assert {Path(str(file.locate())) for file in there.files or ()} == files
    for file in there.files or ():
        if file.name != "RECORD":
            digest = hashlib.sha256(content := file.read_binary()).digest()
            assert file.hash is not None and file.size == len(content)
            assert file.hash.value == urlsafe_b64encode(digest).decode().rstrip("=")


@pytest.mark.medium
def test_keys_that_lie_in_a_clone_stay_there(
    made: InstallPackage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An installed package gives the same wheel again, whatever was added to it."""
    unpacked(made, tmp_path)
    monkeypatch.setattr(module, "PACKAGE_DIR", tmp_path / "hierfl")
    monkeypatch.setattr(module, "SOURCE_DIR", tmp_path / "hierfl")
    (certs := tmp_path / "hierfl/deploy/certs").mkdir()
    for name in ("ca.key", "east.ssh", "module.pyc"):
        (certs / name).write_text("secret")
    assert prepare_install_package(None, None) == made


def test_a_wheel_that_is_not_there(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"--wheel: .*cannot be read"):
        prepare_install_package(tmp_path / "hierfl.whl", None)
