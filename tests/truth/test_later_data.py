"""The reported metric is what scikit-learn finds on later data, or the run has warned of that."""

from __future__ import annotations

import csv
import re
from pathlib import Path

import numpy as np
import pytest
from sklearn import metrics

import hierfl
from tests.support.suite.expected_warnings import (
    DIFFERENT_UNITS,
    NO_BETTER_THAN_BASELINE,
    NO_TIME_COLUMN,
    allow_warnings,
)
from tests.truth.logs import (
    DEVICES,
    LATER_ROWS,
    OPTIMISTIC,
    PAST_ROWS,
    SCENARIOS,
    WINDOW,
    Columns,
    Scenario,
)

FUTURES = 40

MAX_DEVIATIONS = 4.0
"""With 40 futures, Student's t exceeds this in any of three dozen cases with a chance of 1%."""

QUICK_CASES = {("neighbours", 0), ("rare-events", 0)}


def write_past(log: Columns, file: Path, is_long: bool) -> None:
    cells = {
        name: ["" if cell == "nan" else cell for cell in column[:PAST_ROWS].astype(str)]
        for name, column in log.items()
    }
    rows = [[*cells], *zip(*cells.values(), strict=True)]
    if is_long:
        rows = [["time", "sensor", "value"]]
        for row, time in enumerate(cells.pop("time")):
            rows += [[time, name, column[row]] for name, column in cells.items() if column[row]]
    file.parent.mkdir()
    with file.open("w", newline="") as stream:
        csv.writer(stream).writerows(rows)


def train_on_past(scenario: Scenario, seed: int, folder: Path) -> hierfl.Run:
    for device in DEVICES:
        log = scenario.make_log(seed, device)
        write_past(log, folder / device / "log.csv", "long" in scenario.csv)
    reader = {"target": "y", **scenario.csv}
    if not scenario.has_window:
        reader["features"] = [name for name in log if name not in ("time", "y")]
    keys = {
        "task": scenario.task,
        "seed": seed,
        "runtime": "memory",
        "model": {"mlp": {"hidden": [64, 64]}},  # large enough to learn rows by heart
        "data": {
            "root": str(folder / "{name}"),
            "dataset": {"csv": reader},
            "window": WINDOW if scenario.has_window else None,
            "stride": 2 if scenario.has_window and scenario.task == "classification" else None,
            "partition": {"kind": "own"},
            "validation": LATER_ROWS / PAST_ROWS,
        },
        "algorithm": {"name": "ef-muon", "lr": 0.004, "rounds": 10, "edge_steps": 20},
        "edges": [{"name": "house", "devices": [*DEVICES]}],
    }
    return hierfl.run(hierfl.Topology(keys), out=folder / "run", progress=False)


def score_future(scenario: Scenario, model, seed: int, future: int) -> float:
    """Return the accuracy or the mean absolute error on the later rows of all devices."""
    targets = []
    answers = []
    for device in DEVICES:
        log = scenario.make_log(seed, device, future)
        later = {name: column[PAST_ROWS - WINDOW :] for name, column in log.items()}
        rows = WINDOW + np.arange(LATER_ROWS)
        if "machine" in later:
            rows = rows[later["machine"][rows] == later["machine"][rows - WINDOW]]
        horizon = int(scenario.has_window and scenario.task == "regression")
        targets += later["y"][rows].tolist()
        answers += model.predict(later)[rows - horizon].tolist()
    if scenario.task == "classification":
        return metrics.accuracy_score(targets, answers)
    return metrics.mean_absolute_error(targets, answers)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("name", "seed"),
    [
        pytest.param(name, seed, marks=() if (name, seed) in QUICK_CASES else pytest.mark.slow)
        for seed in range(3)
        for name in SCENARIOS
    ],
)
@allow_warnings(OPTIMISTIC, r"\bfall\b", NO_BETTER_THAN_BASELINE, DIFFERENT_UNITS, NO_TIME_COLUMN)
@allow_warnings(
    "it leaves out .* of its rows",  # outages
    "is forecast without its own past",  # wear
    "seem swapped",  # random walks can cross
)
def test_the_reported_metric_holds_on_later_data(name, seed, tmp_path, caplog):
    scenario = SCENARIOS[name]
    summary = train_on_past(scenario, seed, tmp_path).summary
    warnings = caplog.text  # the warnings of `predict` come too late to count
    model = hierfl.load_model(tmp_path / "run")
    later = np.array([score_future(scenario, model, seed, future) for future in range(FUTURES)])
    if scenario.task == "classification":
        reported = summary["accuracy"]
        differences = later - reported
    else:
        reported = summary["mae"]
        differences = np.log(later / reported)  # errors are skewed, and cannot be below 0
    # Rows depend on each other, so no formula gives the sampling error; the futures' spread does.
    agrees = abs(differences.mean()) <= MAX_DEVIATIONS * differences.std(ddof=1)
    has_warned = scenario.excuse is not None and re.search(scenario.excuse, warnings)
    figures = f"{name}: reported {reported:.3f}, later {later.mean():.3f} ± {later.std():.3f}"
    print(figures, "(warned)" if has_warned else "")
    assert agrees or has_warned, figures
