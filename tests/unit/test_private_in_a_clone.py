"""Git and Flower's bundles take none of the secrets that hierfl writes into a user's folder."""

from __future__ import annotations

import subprocess
import tomllib
from io import BytesIO
from pathlib import Path
from zipfile import ZipFile

import pytest
from flwr.cli.build import build_fab_from_files

from hierfl.clients.micro.board_folder import BoardOptions, write_board_folder
from hierfl.config import make_config
from hierfl.package_paths import SOURCE_DIR
from hierfl.tls.authority import make_certificates


@pytest.mark.parametrize("code", [[], ["hierfl/__init__.py", "mine.py"]])
@pytest.mark.filterwarnings(
    r"ignore:GitWildMatchPattern \(.gitwildmatch.\) is deprecated"
)  # Flower
def test_the_bundle_of_a_clone_has_only_code(code: list[str]) -> None:
    private = ["board/settings.json", "out/metrics.jsonl", "deploy/hosts.yaml", "a.pi.yml", "a.md"]
    files = dict.fromkeys([*code, *private], b"")
    files["pyproject.toml"] = (SOURCE_DIR / "pyproject.toml").read_bytes()
    bundle = ZipFile(BytesIO(build_fab_from_files(files)[0]))
    assert {*bundle.namelist()} == {*code, "pyproject.toml", ".info/CONTENT"}


def test_the_build_context_has_all_that_the_wheel_takes() -> None:
    settings = tomllib.loads((SOURCE_DIR / "pyproject.toml").read_text())
    wheel = settings["tool"]["hatch"]["build"]["targets"]["wheel"]
    needed = {f"!{pattern[1:]}" for pattern in wheel["include"] if "." in pattern}
    assert needed <= {*(SOURCE_DIR / ".dockerignore").read_text().splitlines()}


@pytest.mark.parametrize("language", ["python", "c"])
def test_git_ignores_keys_and_the_password_of_a_board(tmp_path: Path, language: str) -> None:
    gateway = {"address": "hub.invalid:9401", "devices": ["pico"]}
    data = {"dataset": {"csv": {"target": "y"}}, "partition": {"kind": "own"}}
    tree = {"model": "linear", "data": data, "security": {"certs": tmp_path / "keys"}}
    config = make_config(
        {**tree, "edges": [{"name": "hub", "devices": ["pico"], "gateway": gateway}]}
    )
    make_certificates(config, tmp_path / "keys")
    options = BoardOptions(wifi=("home", "pa55word"), language=language)
    write_board_folder(config, "pico", tmp_path / "board", options)
    subprocess.run(["git", "init", "-q"], cwd=tmp_path, check=True)
    command = ["git", "ls-files", "--others", "--exclude-standard"]
    names = subprocess.check_output(command, cwd=tmp_path, text=True).splitlines()
    content = b"".join((tmp_path / name).read_bytes() for name in names)
    assert "keys/ca.crt" in names and "board/key.der" not in names
    assert b"PRIVATE KEY-----" not in content and b"pa55word" not in content
