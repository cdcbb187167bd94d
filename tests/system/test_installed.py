"""hierfl without a clone: installed, and run in an empty folder by somebody with an empty home.

Here with the packages of this environment; `make release-check` installs each kind of package with
its dependencies, and runs the same commands.
"""

from __future__ import annotations

import io
import subprocess
import sys
import sysconfig
import venv
import zipfile
from pathlib import Path

import pytest

from hierfl.deploy.ssh.package import build_running_wheel
from tests.support.nodes.first_use import first_commands, first_environment

DRIVER = """
import shlex, sys
from hierfl.cli import main
from hierfl.deploy.ssh.package import build_running_wheel

for line in sys.stdin.read().splitlines():
    print("$ hierfl", line, flush=True)
    try:
        main(shlex.split(line))
    except SystemExit as end:
        if end.code:
            raise
open("again.whl", "wb").write(build_running_wheel()[1])
"""
"""Runs all commands in one process: most of their time is spent on imports."""


def install(environment: Path) -> bytes:
    """Make an environment with hierfl's wheel and the packages of this one; return the wheel."""
    venv.create(environment, symlinks=True)
    (site,) = environment.glob("lib/python*/site-packages")
    _, wheel = build_running_wheel()
    with zipfile.ZipFile(io.BytesIO(wheel)) as archive:
        archive.extractall(site)
    (site / "others.pth").write_text(sysconfig.get_path("purelib"))
    return wheel


@pytest.mark.slow
@pytest.mark.system
def test_the_first_commands_of_an_installed_package(tmp_path: Path) -> None:
    environment, here, home = (tmp_path / name for name in ("environment", "here", "home"))
    here.mkdir()
    home.mkdir()
    wheel = install(environment)
    done = subprocess.run(
        [environment / "bin" / "python", "-c", DRIVER],
        input="\n".join(first_commands(here)),
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        cwd=here,
        env=first_environment(home),
    )
    assert done.returncode == 0, done.stdout[-3000:]
    assert "systemctl enable --now hierfl-cloud.service" in done.stdout
    assert (here / "again.whl").read_bytes() == wheel
    assert not list(Path(sys.prefix).glob("runs"))
