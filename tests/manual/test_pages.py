"""Each page of the manual works as it is typed, in a folder that begins empty."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.manual.pages import BENCHMARK_PAGES, BENCHMARKS, MANUAL
from tests.manual.reader import Reader, is_shown
from tests.support.suite.expected_warnings import (
    NO_BETTER_THAN_BASELINE,
    NOTHING_HELD_OUT,
    allow_warnings,
)
from tests.unit.conftest import Run, hierfl, quiet  # noqa: F401

AS_TYPED = [pytest.mark.slow(cases=None), pytest.mark.system, pytest.mark.timeout(3600)]

SHORTENED = [page for page in MANUAL if not page.stem.startswith("tutorial-")]
"""A tutorial's output comes from whole runs, so it is only followed as it is typed."""


def name_page(page: Path) -> str:
    return "benchmarks" if page == BENCHMARKS else page.stem


def read_page(page: Path) -> str:
    """The pages of the benchmarks follow their index, whose topology their commands use."""
    parts = [page]
    if page == BENCHMARKS:
        parts += BENCHMARK_PAGES
    return "\n".join(part.read_text() for part in parts)


def mark_typed_page(page: Path) -> list[pytest.MarkDecorator]:
    """The README's commands start as a user's do, also in `make test-python`."""
    return [*AS_TYPED, pytest.mark.cold_start] if page.stem == "README" else AS_TYPED


@pytest.mark.some(2)
@pytest.mark.parametrize(
    ("page", "in_a_hurry"),
    [pytest.param(page, True, id=f"short-{name_page(page)}") for page in SHORTENED]
    + [
        pytest.param(page, False, id=f"typed-{name_page(page)}", marks=mark_typed_page(page))
        for page in MANUAL
    ],
)
@allow_warnings(NO_BETTER_THAN_BASELINE, NOTHING_HELD_OUT)  # of the short runs that a page assumes
def test_the_commands_of_a_manual_page_run(page: Path, in_a_hurry: bool, hierfl: Run) -> None:  # noqa: F811
    sys.path.insert(0, str(Path.cwd()))  # as in an interpreter that is started here
    Reader(hierfl, in_a_hurry).read(read_page(page))


@pytest.mark.parametrize(
    "page",
    [
        "```\nhierfl validate missing.yaml\n```",
        "```\nhierfl list tasks\n```\n```text\nno such line\n```",
        "```yaml\nalgorithm: {round: 1}\n```",
        "```toml\nkey = 1\n```",
        "<!-- skipped: no such mark -->\n```\nhierfl list tasks\n```",
    ],
)
def test_a_wrong_page_fails(page: str, hierfl: Run) -> None:  # noqa: F811
    with pytest.raises(AssertionError):
        Reader(hierfl, True).read(page)


def test_output_shown_on_a_page_is_compared_line_by_line() -> None:
    printed = "first\nround  1/2: the same\nlast\n"
    assert is_shown("round 1/2: ...\nlast", printed, True)
    assert is_shown("round 1/40: the same", printed, False)
    assert not is_shown("round 1/40: the same", printed, True)
    assert not is_shown("last\nfirst", printed, False)
