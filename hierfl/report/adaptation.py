"""The section of a report that says whether federating has helped the devices."""

from __future__ import annotations

from collections.abc import Sequence
from html import escape

from hierfl.runs.adaptation_record import ADAPTATION_KEY, format_adaptation_lines
from hierfl.runs.results import RunResult


def render_adaptation_section(runs: Sequence[RunResult]) -> str:
    """Return a paragraph for each run with `adapt`; "" if there is none."""
    paragraphs = []
    for run in runs:
        if lines := format_adaptation_lines((run.summary or {}).get(ADAPTATION_KEY)):
            label = [f"{run.label}:"] if len(runs) > 1 else []
            paragraphs.append(f"<p>{'<br>'.join(map(escape, [*label, *lines]))}</p>")
    return "".join(paragraphs)
