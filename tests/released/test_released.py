"""What was written against a release, and what it stored, goes on working.

Each release has a folder, named by its commit, with programs, topologies and run folders as its
users have them. A program is a `run.sh` that exits with 0. A release adds a folder; none is edited.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
PROGRAMS = sorted(file.parent for file in HERE.glob("*/*/run.sh"))


@pytest.mark.system
@pytest.mark.some(3)
@pytest.mark.timeout(600)
@pytest.mark.parametrize("program", PROGRAMS, ids=lambda path: f"{path.parent.name}/{path.name}")
def test_a_program_of_a_release_works(program: Path) -> None:
    python = Path(sys.executable)
    environment = {**os.environ, "PYTHON": str(python), "HIERFL": str(python.with_name("hierfl"))}
    done = subprocess.run(
        [program / "run.sh"],
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
    )
    assert done.returncode == 0, done.stdout[-4000:]
