"""What was written against a release, and what it stored, goes on working.

Each release has a folder, named by its commit, with programs, topologies and run folders as its
users have them. A program is a `run.sh` that exits with 0. A release adds a folder; none is edited.
"""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from tests.released.history import COMMITS
from tests.support.nodes import warm_start

HERE = Path(__file__).parent
PROGRAMS = sorted(file.parent for file in HERE.glob("*/*/run.sh"))
QUICK_PROGRAM = HERE / "01ac878/07-stored-run"


@pytest.mark.system
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "program",
    [
        pytest.param(
            program,
            marks=pytest.mark.medium if program == QUICK_PROGRAM else pytest.mark.slow(cases=None),
        )
        for program in PROGRAMS
    ],
    ids=lambda path: f"{path.parent.name}/{path.name}",
)
def test_a_program_of_a_release_works(program: Path) -> None:
    environment = {
        **os.environ,
        "PYTHON": str(warm_start.shell_python),
        "HIERFL": str(warm_start.shell_command),
    }
    done = subprocess.run(
        [program / "run.sh"],
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
    )
    assert done.returncode == 0, done.stdout[-4000:]


def test_the_tests_of_the_history_know_each_release() -> None:
    assert {*COMMITS} == {file.parent.name for file in HERE.glob("*/objects.pickle")}
