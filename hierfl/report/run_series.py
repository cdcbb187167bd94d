"""Lists runs that follow each other, such as fetched ones, with their times, scores and changes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from pathlib import Path

from hierfl.errors import HierflError
from hierfl.file_names import RunFiles
from hierfl.quoting import escape_unprintable
from hierfl.records.metrics import MAIN_METRICS
from hierfl.records.run_models import list_runs
from hierfl.report.run_changes import RunChange, describe_run_changes
from hierfl.report.sections import format_column_label, list_metric_columns
from hierfl.runs.repeated import read_start_time
from hierfl.runs.results import RunResult, load_run_result
from hierfl.units import format_count, format_metric, format_time

MAX_FULLY_LISTED_RUNS = 40
"""In a longer list, older runs that only repeat the run before them share a line."""

LATEST_RUNS = 7
"""The number of last runs that keep their own lines in a long list."""

MAX_APP_SCORES = 2

LIST_HEADERS = ("run", "began", "score", "settings and code")


@dataclass(frozen=True)
class SeriesRun:
    """One of several runs that follow each other.

    Attributes:
        result: the run; its label is its name, such as "2".
        change: how the run differs from the run before it.
    """

    result: RunResult
    change: RunChange

    @property
    def score_metric(self) -> str:
        """The metric of the run's main chart; an app may report only metrics of its own."""
        return self._list_score_metrics()[0]

    def _list_score_metrics(self) -> list[str]:
        """Return the main metric, followed by others if an app has its own names for them."""
        columns = list_metric_columns([self.result]) or [self.result.main_metric]
        if self.result.config.app is None or columns[0] in (*MAIN_METRICS, "loss"):
            return columns[:1]
        return [name for name in columns if not name.startswith("train_")][
            :MAX_APP_SCORES
        ] or columns[:1]

    def label_result(self) -> RunResult:
        """Return the run with a label for charts and tables, such as "2: algorithm.lr=0.01"."""
        label = f"{self.result.label}: {self.change.label}"
        if self.result.summary is None:
            label += ", unfinished"
        return replace(self.result, label=label)

    def read_score(self, metric: str) -> float | None:
        """Return a metric of the run's model that counts."""
        model = self.result.outcome.model
        return model.columns.get(metric) if model else None

    def format_cells(self) -> list[str]:
        """Return the texts below `LIST_HEADERS`; the time is in this machine's zone."""
        # A report is read on later days too, so today's runs also get their date.
        began = format_time(read_start_time(self.result.folder), now=0)
        return [self.result.label, began, self._describe_score(), self.change.label]

    def _describe_score(self) -> str:
        run = self.result
        metric = self.score_metric
        score = self.read_score(metric)
        text = "no score"
        outcome = run.outcome
        worse = outcome.summary and outcome.summary.worse_than_former
        if outcome.summary and outcome.summary.is_unjudged:
            return f"{text} (not used)"
        if outcome.model and score is not None:
            text = f"{format_column_label(metric)} {format_metric(metric, score)}"
            for other in self._list_score_metrics()[1:]:
                if (value := self.read_score(other)) is not None:
                    text += f", {other} {format_metric(other, value)}"
            text += outcome.model.coverage_gap
        if run.summary is None:
            rounds = run.metrics[-1]["round"] if run.metrics else 0
            return f"{text} (unfinished, {format_count(rounds, 'round')})"
        if worse:
            return f"{text} (worse, not used)"
        if score is not None and outcome.has_earlier_best:  # the curve ends elsewhere
            return f"{text} (best round)"
        return text


def list_series_folders(folder: Path) -> list[Path]:
    """Return the numbered runs in a folder of runs, oldest first; for any other path, none."""
    if (folder / RunFiles.CONFIG).exists():
        return []
    return [run for run in list_runs(folder) if (run / RunFiles.CONFIG).exists()]


def build_series(runs: Sequence[RunResult]) -> list[SeriesRun]:
    """Return the runs, which are given oldest first, each with what it has changed."""
    changes = describe_run_changes(runs)
    return [SeriesRun(run, change) for run, change in zip(runs, changes, strict=True)]


def format_series(folder: Path) -> list[str]:
    """Return a table of the numbered runs in a folder, and a line for each unreadable run."""
    runs = []
    problems = []
    for run_folder in list_series_folders(folder):
        try:
            runs.append(load_run_result(run_folder))
        except HierflError as error:
            problems.append(f"Run {run_folder.name} is not listed: {error.message}")
    if not runs:
        return problems
    rows = [LIST_HEADERS, *_list_rows(build_series(runs))]
    cells = [[escape_unprintable(cell) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return ["  ".join(map(str.ljust, row, widths)).rstrip() for row in cells] + problems


def _list_rows(series: Sequence[SeriesRun]) -> list[list[str]]:
    """Return a row for each run; in a long series, older repetitions share their rows."""
    if len(series) <= MAX_FULLY_LISTED_RUNS:
        return [run.format_cells() for run in series]
    rows = []
    for change, group in groupby(series[:-LATEST_RUNS], key=lambda run: run.change):
        runs = [*group]
        if change.is_repetition and len(runs) > 1:
            rows.append(_summarize_repetitions(runs))
        else:
            rows += [run.format_cells() for run in runs]
    return rows + [run.format_cells() for run in series[-LATEST_RUNS:]]


def _summarize_repetitions(runs: Sequence[SeriesRun]) -> list[str]:
    """Return one row for several runs, with the range of the finished runs' scores."""
    first_name, began, _, label = runs[0].format_cells()
    finished = [run for run in runs if run.result.summary is not None]
    metric = (finished or runs)[0].score_metric
    scores = [score for run in finished if (score := run.read_score(metric)) is not None]
    text = "no score"
    if scores:
        lowest = format_metric(metric, min(scores))
        highest = format_metric(metric, max(scores))
        text = f"{format_column_label(metric)} {lowest} to {highest}"
    if len(finished) < len(runs):
        text += f" ({len(runs) - len(finished)} unfinished)"
    return [f"{first_name} to {runs[-1].result.label}", f"from {began[:10]}", text, label]
