"""Finds what describes the weights of a run of 0.1.0, which has no model.json and no best.json."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from hierfl.file_names import RunFiles


def find_describing_run(weights: Path) -> Path | None:
    """Return the run folder whose config.yaml and facts.json describe some weights, or None."""
    is_result = weights.name in (RunFiles.WEIGHTS, RunFiles.BEST_WEIGHTS)
    if is_result and weights.with_name(RunFiles.CONFIG).is_file():
        return weights.parent
    return None


def derive_model_round(weights: Path, summary: Mapping[str, Any]) -> int | None:
    """Return the round after which a run saved some weights; None if its summary does not tell."""
    if weights.name != RunFiles.BEST_WEIGHTS:
        return summary.get("rounds")
    best = summary.get("best")
    if isinstance(best, Mapping):
        return best.get("round")
    return None
