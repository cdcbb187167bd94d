"""Tells the reader of a chart which of its points lack devices."""

from __future__ import annotations

from collections.abc import Sequence

from hierfl.runs.results import RunResult
from hierfl.units import join_names


def describe_partial_curves(runs: Sequence[RunResult]) -> list[str]:
    """Return a sentence for each run that has evaluations without some of its devices."""
    notes = []
    for run in runs:
        counts = zip(run.metrics, run.metrics.count_missing_devices(), strict=True)
        rounds = [str(row["round"]) for row, missing in counts if missing]
        if rounds:
            owner = f" of {run.label}" if len(runs) > 1 else ""
            noun = "round" if len(rounds) == 1 else "rounds"
            notes.append(f"The metrics{owner} lack devices in {noun} {join_names(rounds)}.")
    return notes
