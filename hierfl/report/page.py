"""Creates the report of one or several runs as an HTML page."""

from __future__ import annotations

from collections.abc import Sequence
from html import escape

from hierfl.report.chart import legend
from hierfl.report.costs import costs
from hierfl.report.run_charts import metric_charts, pace_charts
from hierfl.report.run_tables import configurations, differences, events, faults, results, traffic
from hierfl.report.style import CHARTS, STYLE
from hierfl.runs.results import RunResult
from hierfl.units import plural


def report(runs: Sequence[RunResult]) -> str:
    """Return the page as the text of a complete HTML document.

    Args:
        runs: at least one run; several are drawn in the same charts.
    """
    title = runs[0].config.name if len(runs) == 1 else f"{plural(len(runs), 'run')} side by side"
    sections = {
        "Result": results,
        "Learning": metric_charts,
        "Bytes on the links": traffic,
        "Time and participation": pace_charts,
        "What the nodes cost": costs,
        "Faults": faults,
        "Nodes": events,
        "What differs in the configurations": differences,
        "Configuration": configurations,
    }
    body = f"<h1>{escape(title)}</h1>{_subtitle(runs)}{_warnings(runs)}"
    body += legend([run.label for run in runs]) if len(runs) > 1 else ""
    for heading, section in sections.items():
        if content := section(runs):
            body += f"<h2>{heading}</h2>{content}"
    page = (
        '<!doctype html><html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        f"<title>{escape(title)}</title><style>{STYLE}{CHARTS}</style></head>"
        f"<body>{body}</body></html>\n"
    )
    return page.encode(errors="backslashreplace").decode()  # names may not be valid Unicode


def _subtitle(runs: Sequence[RunResult]) -> str:
    if len(runs) > 1:
        return ""
    (run,) = runs
    state = "done" if run.summary else f"not finished: {len(run.metrics)} rounds so far"
    words = (run.config.algorithm.name, *run.config.tree.shape, state)
    return f'<p class="sub">{escape(", ".join(words))}</p>'


def _warnings(runs: Sequence[RunResult]) -> str:
    """Return what is damaged, and the nodes of Flower apps that have failed."""
    lines = []
    for run in runs:
        failures = (run.summary or {}).get("failures", {})
        failed = (f"{node} failed: {why}" for node, why in failures.items())
        lines += [f"{run.label}: {what}" for what in (*run.damaged, *failed)]
    return "".join(f'<p class="warn">{escape(line)}</p>' for line in lines)
