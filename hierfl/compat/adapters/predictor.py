"""A method that predictors had in earlier releases."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

from hierfl.deprecation import warn_of_former_name
from hierfl.learning.inference.base_predictor import BasePredictor


def of_columns(
    self: BasePredictor, numbers: Sequence[Any], words: Sequence[Sequence[str | None]]
) -> Any:
    """Score the columns `facts.sources`, numbers before words; use `scores`."""
    warn_of_former_name("of_columns(numbers, words)", "scores({name: column})")
    return self.scores(dict(zip(self.facts.sources, [*numbers, *words], strict=True)))


cast("Any", BasePredictor).of_columns = of_columns
