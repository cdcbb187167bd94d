"""What the live page says about a run's result, from the outcome that the terminal shows."""

from __future__ import annotations

import hashlib
from contextlib import suppress
from pathlib import Path
from typing import Any

from hierfl.cloud.views.state import RunState
from hierfl.cloud.views.summary import format_summary_lines
from hierfl.file_names import RunFiles
from hierfl.records.summary import Summary
from hierfl.report.device_shares import render_shares_table
from hierfl.runs.outcome import RunOutcome


def is_offered(name: str, summary: Summary | None) -> bool:
    """Return whether the page leads to a run's file: only in the end, and to no rejected model."""
    if summary is None:
        return False
    return not summary.worse_than_former or name in (RunFiles.REPORT, RunFiles.METRICS)


class ResultSerializer:
    """Returns what is known of a run's result as JSON data.

    Args:
        state: the state of the run, with its folder.
    """

    def __init__(self, state: RunState) -> None:
        self._state = state
        self._final_values: dict[str, Any] | None = None

    def serialize(self) -> dict[str, Any]:
        """Return the `warnings` and the devices' `shares` so far.

        A finished run also has the paths of its `files`, the `checksums` of its models, and the
        terminal's summary as `text`.
        """
        state = self._state
        outcome = state.outcome
        if outcome is None or state.summary is None:
            shares = state.metrics.device_shares if state.metrics else None
            return {
                "warnings": [*map(str, RunOutcome(state.folder, None).findings)],
                "shares": render_shares_table([("", shares or {})]),
                "files": [],
                "checksums": [],
                "text": "",
            }
        if self._final_values is None:
            # The cards have the figures of a Flower app.
            lines = (
                ()
                if state.config.app
                else format_summary_lines(
                    state.summary, state.folder, state.config, has_warnings=False
                )
            )
            self._final_values = {
                "warnings": [*map(str, outcome.findings)],
                "shares": render_shares_table([("", state.summary.shares)]),
                "files": _list_files(outcome),
                "checksums": _list_checksums(outcome),
                "text": "\n".join(lines).strip(),
            }
        return self._final_values


def _find_offered_models(outcome: RunOutcome) -> list[Path]:
    """Return the weights files that the page leads to; the model that counts is the first."""
    files = dict.fromkeys(model.file for model in (outcome.model, outcome.last_model) if model)
    return [file for file in files if is_offered(file.name, outcome.summary) and file.is_file()]


def _list_files(outcome: RunOutcome) -> list[str]:
    """Return lines with the paths of the report and the model, which outlive the server."""
    report = outcome.folder / RunFiles.REPORT
    lines = [f"Report: {report}"] if report.is_file() else []
    return lines + [f"Model: {file}" for file in _find_offered_models(outcome)[:1]]


def _list_checksums(outcome: RunOutcome) -> list[str]:
    """Return a line for each model file, with the hash that `sha256sum` gives for it.

    The summary's `model_sha256` is another hash: it covers only the values of the weights.
    """
    lines = []
    for file in _find_offered_models(outcome):
        with suppress(OSError), file.open("rb") as stream:
            checksum = hashlib.file_digest(stream, "sha256").hexdigest()
            lines.append(f"SHA-256 of {file.name}: {checksum}")
    return lines
