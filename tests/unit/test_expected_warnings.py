"""A warning of hierfl fails a test unless the test names it."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from hierfl import ResultWarning
from hierfl.api.run import warn_of_results
from tests.support.suite.expected_warnings import allow_warnings, expect_warnings


def warn_of_run(*lines: str) -> None:
    warn_of_results([SimpleNamespace(folder="run", warnings=lines)])


def test_an_unexpected_warning_about_a_result_is_an_error() -> None:
    with pytest.raises(ResultWarning, match="run: few steps"):
        warn_of_run("few steps")


def test_exactly_the_expected_warnings_must_be_issued() -> None:
    with expect_warnings("few steps", "odd data"):
        warn_of_run("few steps", "odd data")
    with pytest.raises(ResultWarning, match="odd data"), expect_warnings("few steps"):
        warn_of_run("few steps", "odd data")
    with pytest.raises(AssertionError, match="odd data"), expect_warnings("few steps", "odd data"):
        warn_of_run("few steps")


@allow_warnings("few steps", "many steps")
def test_a_mark_allows_only_the_warnings_that_it_names() -> None:
    warn_of_run("few steps", "many steps")
    with pytest.raises(ResultWarning, match="odd data"):
        warn_of_run("odd data")
