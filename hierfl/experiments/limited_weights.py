"""Tells the reader of an experiment's table which runs have limited their nodes' weights."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from hierfl.experiments.trials import TRIAL_LOG_FILE, ExperimentTrial
from hierfl.protocol.sample_weights import LIMITED_WEIGHT_PATTERN


def describe_limited_weights(trials: Sequence[ExperimentTrial]) -> list[str]:
    """Return a note if not all samples of a node counted in one of the runs; otherwise []."""
    limited = [trial.folder.name for trial in trials if _has_limited_weights(trial)]
    if not limited:
        return []
    runs = "all runs" if len(limited) == len(trials) else ", ".join(limited)
    return [
        f"Unlike in FedAvg, the weights of the largest nodes were limited in {runs}. To count "
        "all samples, set data.max_examples to unlimited."
    ]


def _has_limited_weights(trial: ExperimentTrial) -> bool:
    # Only a device's edge knows its number of samples, so the edges' logs are the only record.
    for file in (trial.folder / TRIAL_LOG_FILE.parent).glob("*.log*"):
        with suppress(OSError), file.open(encoding="utf-8", errors="replace") as lines:
            if any(map(LIMITED_WEIGHT_PATTERN.search, lines)):
                return True
    return False
