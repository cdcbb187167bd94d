"""The roles that the columns of a table can have, as part of a reader's proposal."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

UNNAMED_COLUMN_PATTERN = re.compile(r"(Unnamed: \d+(\.\d+)?)?")
"""Matches an empty column name, as row numbers have, and pandas' replacement, `Unnamed: 0`."""

LABEL_COLUMN_NAMES = ("label", "class", "target", "y", "category", "species", "state", "status")
"""Common names of the label column, in order of preference."""

REGRESSION_TARGET_NAMES = ("y", "target", "value")
"""Usual names of the column to be predicted by a regression."""


@dataclass(frozen=True)
class ColumnRoles:
    """The possible role of each column of some CSV files: feature, label or neither.

    Attributes:
        features: the columns usable as model inputs, in the most common column order.
        classes: the class names of each column that is usable as the label.
        excluded: for each column that is not a feature, the reason.
        files_differ: whether some files lack more than half of the usual columns.
        text_columns: the excluded columns that hold sentences, which need an encoder.
        categorical_columns: the features that hold categories instead of numbers.
        incomplete_columns: the excluded columns that some files lack, or that are mostly empty.
    """

    features: Sequence[str]
    classes: Mapping[str, Sequence[str]]
    excluded: Mapping[str, str]
    files_differ: bool
    text_columns: Sequence[str]
    categorical_columns: Sequence[str]
    incomplete_columns: Sequence[str] = ()

    def exclude(self, reasons: Mapping[str, str]) -> ColumnRoles:
        """Return the roles without some features; `reasons` says by name why each is excluded."""
        features = [name for name in self.features if name not in reasons]
        return replace(self, features=features, excluded={**self.excluded, **reasons})

    @property
    def label(self) -> str | None:
        """The label column: a candidate with a common label name, else the last one, or None."""
        # The only usable column cannot be the label, because no input would remain.
        if {*self.features, *self.text_columns} == {*self.classes} and len(self.classes) == 1:
            return None
        named = {name.casefold(): name for name in self.classes}
        return next(
            (named[name] for name in LABEL_COLUMN_NAMES if name in named), [None, *self.classes][-1]
        )

    @property
    def regression_target(self) -> str | None:
        """The target of a regression: a column with a usual name, else the last numeric one."""
        words = {*self.classes, *self.categorical_columns}
        numbers = [name for name in self.features if name not in words]
        named = (name for name in REGRESSION_TARGET_NAMES if name in self.features)
        return next(named, [None, *numbers][-1])
