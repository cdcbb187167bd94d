"""Reads the description and the true answers of a data set for `benchmarks.real_data.scores`.

A set is a folder with `train/DEVICE/FILES`, `test/DEVICE/FILES` and `task.json`.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field, fields
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from sklearn import metrics

FORECAST_WARMUP_ROWS = 48
RECORDING_WINDOW_ROWS = 100
RECORDING_STRIDE_ROWS = 25
"""The references need this history and these windows, so all models are scored on such rows."""


@dataclass(frozen=True)
class RealDataSet:
    """A data set; all attributes but `folder` are keys of its task.json.

    Attributes:
        folder: the set's folder.
        kind: table, recording, sound, forecast, life or anomaly.
        target: the column with the true answers. A clip's name begins with its class and `_`.
        metric: accuracy, balanced_accuracy, f1, mae or rmse.
        init: the arguments of `hierfl init`; a forecast gets `--forecast TARGET` instead.
        read: the arguments of `pandas.read_csv`.
        references: the scores of other models, by name.
    """

    folder: Path
    kind: str
    target: str
    metric: str
    init: list[str] = field(default_factory=list)
    read: dict[str, Any] = field(default_factory=dict)
    references: dict[str, float] = field(default_factory=dict)

    @classmethod
    def from_folder(cls, folder: Path) -> RealDataSet:
        """Read a set's task.json, and ignore its other keys."""
        keys = json.loads((folder / "task.json").read_bytes())
        return cls(
            folder, **{field.name: keys[field.name] for field in fields(cls) if field.name in keys}
        )

    @property
    def predicts_values(self) -> bool:
        return self.metric in ("mae", "rmse")

    @property
    def init_arguments(self) -> list[str]:
        """All options of `hierfl init` for this set."""
        choices = ["--forecast", self.target] if self.kind == "forecast" else self.init
        return ["--data", str(self.folder / "train"), *choices]

    def read_tables(self, part: str) -> dict[Path, pd.DataFrame]:
        """Return the rows of each file in `train` or `test`."""
        tables = {}
        for path in sorted(self.folder.glob(f"{part}/*/*")):
            if self.kind == "sound":
                label = path.stem.partition("_")[0]
                tables[path] = pd.DataFrame(
                    [{self.target: int(label) if label.isdigit() else label}]
                )
            else:
                tables[path] = pd.read_csv(path, **self.read).reset_index(drop=True)
        return tables

    @cached_property
    def test_tables(self) -> dict[Path, pd.DataFrame]:
        return self.read_tables("test")

    def score_outputs(self, outputs: dict[Path, pd.DataFrame]) -> tuple[float, float]:
        """Return the metric and the share of answered rows, given `predict`'s output by file.

        A row without an answer counts with the trivial one.
        """
        expected, given, is_answered = [], [], []
        for path, table in self.test_tables.items():
            answers = self._select_answers(outputs[path].reset_index(drop=True))
            if len(answers) != len(table):
                raise ValueError(f"{path}: {len(answers)} answers for {len(table)} rows")
            truth = table[self.target]
            trivial = truth.shift() if self.kind == "forecast" else self._constant_answer
            scored = self._find_scored_rows(table)
            expected += truth[scored].tolist()
            given += answers.where(answers.notna(), trivial)[scored].tolist()
            is_answered += answers[scored].notna().tolist()
        functions = {"mae": "mean_absolute_error", "rmse": "root_mean_squared_error"}
        compute = getattr(metrics, functions.get(self.metric, f"{self.metric}_score"))
        return float(compute(expected, given)), float(np.mean(is_answered))

    def _select_answers(self, output: pd.DataFrame) -> pd.Series:
        """Return the answer about each row of a file."""
        match self.kind:
            case "anomaly":
                return output["alarm"].astype(float)
            case "forecast":
                return output["prediction"].shift()
            case "sound":  # a long clip has further pieces
                return output["class"].head(1)
        return output["prediction" if self.predicts_values else "class"]

    @cached_property
    def _constant_answer(self) -> Any:
        """No alarm, or the mean or most frequent target of the training files."""
        if self.kind == "anomaly":
            return 0
        targets = pd.concat([table[self.target] for table in self.read_tables("train").values()])
        return targets.mean() if self.predicts_values else targets.value_counts().idxmax()

    def _find_scored_rows(self, table: pd.DataFrame) -> np.ndarray:
        """Return which rows of a test file enter the metric, bool [n]."""
        truth = table[self.target].to_numpy()
        rows = np.arange(len(table))
        is_scored: np.ndarray = ~pd.isna(truth)
        match self.kind:
            case "forecast":
                is_scored &= np.roll(is_scored, 1) & (rows >= FORECAST_WARMUP_ROWS)
            case "life":
                is_scored &= ~table["unit"].duplicated(keep="last").to_numpy()
            case "recording":
                class_starts = np.maximum.accumulate(rows * (truth != np.roll(truth, 1)))
                lengths = rows + 1 - class_starts
                is_scored &= lengths >= RECORDING_WINDOW_ROWS
                is_scored &= lengths % RECORDING_STRIDE_ROWS == 0
        return is_scored
