"""What was written against a release, and what it stored, goes on working.

Each release has a folder, named by its commit, with programs, topologies and run folders as its
users have them. A program is a `run.sh` that exits with 0. A release adds a folder; none is edited.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

import pytest

from tests.released.history import COMMITS
from tests.released.kept_names import HERE, NOT_KEPT, is_kept
from tests.support.nodes import warm_start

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
    assert {*COMMITS} == {file.parent.name for file in HERE.glob("*/names.txt")}


@pytest.fixture(scope="module")
def other_process() -> Iterator[ProcessPoolExecutor]:
    """A former name warns only once in a process, and other tests expect that warning."""
    with ProcessPoolExecutor(1, get_context("spawn")) as process:
        yield process


@pytest.mark.parametrize("release", sorted(file.parent.name for file in HERE.glob("*/names.txt")))
def test_the_public_names_of_a_release_are_kept(
    release: str, other_process: ProcessPoolExecutor
) -> None:
    lines = (HERE / release / "names.txt").read_text().splitlines()
    lines = [line for line in lines if not line.startswith(NOT_KEPT)]
    kept = other_process.map(is_kept, lines, chunksize=len(lines))
    lost = [line for line, holds in zip(lines, kept, strict=True) if not holds]
    assert lines and not lost, "\n".join(lost)
