"""Lets a test name the warnings that it causes. Any other warning of hierfl fails the test."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from hierfl.errors import ResultWarning

# The warnings that the tiny data and the short runs of many tests cause.
ABSENT_NODES = r"absent. \S+ in \d+ of \d+ rounds"
CONSTANT_COLUMN = "has only one value"
DIFFERENT_UNITS = "If the units differ"
GLITCHES = "are far from all others"
LACKING_CLASSES = "most devices of .* lack (some of )?the class"
NO_BETTER_THAN_BASELINE = "model's .* is no better than"
NO_TIME_COLUMN = "no column is recognized as the time"
NOTHING_HELD_OUT = "no device holds out data for evaluation"
OTHER_SAVED_METRICS = "the saved model gives other metrics"
RENUMBERED_CLASSES = "the classes are renumbered by name"
SAME_DATA = "have the same data"
UNCHANGED_PARAMETERS = "these parameters have not changed"
UNCOVERED_CLASS = "its metrics do not cover the class"
UNUSED_LOADER_SETTING = "not used of the training DataLoader"
UNUSUAL_PRIVATE_DATA = "something is unusual about its data"
WORSE_THAN_LAST_MODEL = "(the model is worse than the last one|the last model stays, since)"


@contextmanager
def expect_warnings(*patterns: str) -> Iterator[None]:
    """Require a `ResultWarning` for each regular expression, in a block or a decorated test."""
    if not patterns:
        yield
        return
    with pytest.warns(ResultWarning, match="|".join(patterns)) as caught:
        yield
    issued = [str(warning.message) for warning in caught]
    for pattern in patterns:
        assert any(re.search(pattern, text) for text in issued), f"no {pattern!r} in {issued}"


def allow_warnings(*patterns: str) -> pytest.MarkDecorator:
    """Return a mark for the `ResultWarning`s that depend on chance, the CPU or a grid's case.

    Args:
        patterns: regular expressions for a part of each warning. Write a dot for a colon, at which
            pytest would split the filter.
    """
    return pytest.mark.filterwarnings(
        *(f"ignore:.*({pattern}):hierfl.errors.ResultWarning" for pattern in patterns)
    )
