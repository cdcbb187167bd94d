"""What was written against a release, and what it stored, goes on working.

Each release has a folder, named by its commit, with programs, topologies and run folders as its
users have them. A program is a `run.sh` that exits with 0. A release adds a folder; none is edited.
"""

from __future__ import annotations

import inspect
import os
import pkgutil
import re
import subprocess
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from multiprocessing import get_context
from pathlib import Path

import pytest

from hierfl.config.renamed_keys import find_field_name
from tests import warm_start
from tests.released.history import COMMITS
from tests.released.names import attributes, has_arguments_of_python

HERE = Path(__file__).parent
PROGRAMS = sorted(file.parent for file in HERE.glob("*/*/run.sh"))
QUICK_PROGRAM = HERE / "01ac878/07-stored-run"

NOT_KEPT = (
    # What `grid.steps()` returns lacks two methods that only the link called.
    "hierfl.link.steps.StepRun.end ",
    "hierfl.link.steps.StepRun.lacks_base ",
    "hierfl.link.step_run.StepRun.end ",
    "hierfl.link.step_run.StepRun.lacks_base ",
    # The sixth position is `options` in fbc867d, and `zeros` since 5af5381.
    "hierfl.algorithms.base.Settings seed= steps= momentum= participation= tie= options= ",
)
"""How the lines of names.txt begin that do not hold."""


@pytest.mark.system
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "program",
    [
        pytest.param(
            one, marks=pytest.mark.medium if one == QUICK_PROGRAM else pytest.mark.slow(cases=None)
        )
        for one in PROGRAMS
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


def can_be_called(value: object, arguments: list[str]) -> bool:
    """Whether the arguments of a line of names.txt go where they went, by position and by name."""
    signature = inspect.signature(value)
    if fields := getattr(value, "model_fields", None):  # a section takes former keys, too
        arguments = [
            re.sub(r"\w+", lambda key: find_field_name(key[0], fields), a) for a in arguments
        ]
    placed = [one.rstrip("=") for one in arguments[: arguments.index("*")]]
    try:
        signature.bind(**{one: None for one in arguments if one[-1] not in "=*"})
        signature.bind_partial(**{one.rstrip("="): None for one in arguments if one != "*"})
        bound = signature.bind_partial(*placed).arguments
    except TypeError:
        return False
    moved = [former for present, former in bound.items() if present != former]
    return all(  # a position may get a new name, if its former one is still taken as a keyword
        one.kind is one.KEYWORD_ONLY for one in signature.parameters.values() if one.name in moved
    )


def is_kept(line: str) -> bool:
    name, *arguments = line.split()
    with suppress(AttributeError, ImportError):
        value = pkgutil.resolve_name(name)
        return not arguments or has_arguments_of_python(value) or can_be_called(value, arguments)
    with suppress(AttributeError, ImportError):
        kind, _, member = name.rpartition(".")
        owner = pkgutil.resolve_name(kind)
        member = find_field_name(member, getattr(owner, "model_fields", ()))
        return not arguments and member in attributes(owner)
    return False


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
