"""`make test-slow` goes on after a kill, and begins anew once all tests have passed."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.nodes.harness import ENVIRONMENT

TESTS = """
import os, pathlib, pytest

@pytest.mark.parametrize("name", "abcd")
def test_one(name):
    with open("calls", "a") as calls:
        calls.write(name)
    if not os.path.exists("mended"):
        assert name != "b"
        if name == "c":
            os._exit(9)
"""


@pytest.mark.medium
def test_only_what_has_not_passed_is_run_again(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(TESTS)
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-p",
        "tests.support.suite.progress",
        "--progress=passed",
    ]
    assert subprocess.run(command, cwd=tmp_path, env=ENVIRONMENT).returncode == 9
    (tmp_path / "mended").touch()
    assert subprocess.run(command, cwd=tmp_path, env=ENVIRONMENT).returncode == 0
    assert (tmp_path / "calls").read_text() == "abc" + "bcd"
    assert not (tmp_path / "passed").exists()


PROGRAMS = """
import os, pytest

@pytest.mark.parametrize("name", "abcd")
def test_the_data_open(name):
    with open("workers", "a") as workers:
        print(os.environ["PYTEST_XDIST_WORKER"], file=workers)
"""


@pytest.mark.medium
@pytest.mark.parametrize(("file", "workers"), [("test_stored_data.py", 2), ("test_other.py", 1)])
def test_only_the_checks_of_stored_data_are_spread(file: str, workers: int, tmp_path: Path) -> None:
    (tmp_path / "tests/released").mkdir(parents=True)
    (tmp_path / "tests/released" / file).write_text(PROGRAMS)
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-p",
        "tests.support.suite.progress",
        "-n2",
        "--dist=loadfile",
    ]
    subprocess.run(command, cwd=tmp_path, env=ENVIRONMENT, check=True)
    assert len({*(tmp_path / "workers").read_text().split()}) == workers
