"""Finds the runs of a repeating federation in their folder, and the model that is in use."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

from hierfl.file_names import RunFiles


def list_runs(folder: Path) -> list[Path]:
    """Return the run folders of a repeating federation, oldest first: subfolders 1, 2, 3, ..."""
    with suppress(OSError):
        found = [path for path in folder.iterdir() if path.name.isdecimal()]
        return sorted(found, key=lambda path: int(path.name))
    return []


def find_last_model(folder: Path) -> Path | None:
    """Return the weights file of the last finished run whose model was not worse, or None."""
    for run in reversed(list_runs(folder)):
        # After a power cut, the summary and the model may be empty.
        has_model = _has_content(run / RunFiles.SUMMARY) and (run / RunFiles.WEIGHTS).exists()
        if has_model and not _was_worse(run):
            return find_run_model(run)
    return None


def _has_content(file: Path) -> bool:
    return file.exists() and file.stat().st_size > 0


def _was_worse(run: Path) -> bool:
    with suppress(OSError, ValueError, LookupError, TypeError, RecursionError):
        worse = json.loads((run / RunFiles.SUMMARY).read_bytes())["worse_than_former"]
        return isinstance(worse, dict) and bool(worse)  # a number is a user's metric of that name
    return False


def find_run_model(run: Path) -> Path:
    """Return a run's weights file: the best model with `evaluate.keep_best`, else the final one."""
    return run / (
        RunFiles.BEST_WEIGHTS if (run / RunFiles.BEST_WEIGHTS).exists() else RunFiles.WEIGHTS
    )
