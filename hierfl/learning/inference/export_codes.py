"""Carries the numbers that `predict` reads as missing values, such as -999, into an export."""

from __future__ import annotations

from typing import Any, override

import numpy as np
import torch
from torch import nn

from hierfl.datastats.name_matching import ABSENT_COLUMN, INDICATOR_SUFFIX, match_column_names
from hierfl.learning.inference.saved_model import SavedModel
from hierfl.tables.columns import TableColumns
from hierfl.tables.fault_codes import MISSING_CODES, find_missing_codes, list_missing_numbers


def list_missing_codes(run: SavedModel) -> dict[str, tuple[float, ...]]:
    """Return the numbers that stand for a missing value, for each numeric column that has some."""
    settings = run.config.data.dataset.csv
    if settings is None:
        return {}
    listed = [number for number in list_missing_numbers(settings) if np.isfinite(number)]
    columns = TableColumns.from_facts(run.facts, settings)
    usual = np.array(MISSING_CODES)
    found = {}
    for place, name in enumerate(columns.names):
        codes = [*listed]
        if place in columns.lowest_readings:
            codes += usual[find_missing_codes(usual, columns.lowest_readings[place])].tolist()
        if codes and place not in columns.encoders:
            found[name] = tuple(dict.fromkeys(codes))
    return found


def can_blank_codes(run: SavedModel) -> bool:
    """Return whether a model has codes, and a graph that takes raw readings and fills in NaN."""
    data = run.config.data
    if data.encoder is not None or data.transforms or run.standard is None:
        return False
    return data.fills_with_mean and bool(list_missing_codes(run))


def describe_missing_codes(run: SavedModel) -> str:
    """Return the codes, each with its columns unless it holds for all; "" if there is none."""
    codes = list_missing_codes(run)
    numeric_count = len(run.facts.sources) - len(run.facts.categories) - len(run.facts.texts)
    groups: dict[tuple[str, ...], list[str]] = {}
    for code in dict.fromkeys(code for own in codes.values() for code in own):
        names = tuple(name for name, own in codes.items() if code in own)
        groups.setdefault(names, []).append(f"{code:.15g}")
    parts = []
    for names, numbers in groups.items():
        place = "any numeric column"
        if len(names) < numeric_count:
            place = ", ".join(names)
        parts.append(f"{', '.join(numbers)} (in {place})")
    return " and ".join(parts)


class CodeBlankingModel(nn.Module):
    """A model that takes the codes of missing values like NaN, and sets their indicators.

    Args:
        module: the model, which takes raw readings.
        run: the run's model, for which `can_blank_codes` holds.
    """

    def __init__(self, module: nn.Module, run: SavedModel) -> None:
        super().__init__()
        self.module = module
        names = run.facts.columns
        codes = list_missing_codes(run)
        self._codes = np.full((len(names), max(map(len, codes.values()))), np.nan)
        self._sources = [*range(len(names))]  # for an indicator, the position of its column
        indicators = match_column_names([name + INDICATOR_SUFFIX for name in names], names)
        for place, name in enumerate(names):
            own = codes.get(name, ())
            self._codes[place, : len(own)] = own
            if indicators[place] != ABSENT_COLUMN:
                self._sources[indicators[place]] = place

    @override
    def forward(self, inputs: torch.Tensor) -> Any:
        """Return the model's outputs for raw readings [k, ..., f]."""
        is_code = (inputs[..., None] == torch.tensor(self._codes, dtype=inputs.dtype)).any(-1)
        is_indicated = is_code[..., self._sources]
        return self.module(inputs.masked_fill(is_indicated, 1).masked_fill(is_code, torch.nan))
