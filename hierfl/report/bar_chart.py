"""Renders horizontal bars as SVG, with the style sheet of the line charts."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from html import escape

from hierfl.report.chart import CHART_WIDTH

LABEL_WIDTH = 112
VALUE_WIDTH = 84
ROW_HEIGHT = 30


@dataclass(frozen=True)
class Bar:
    """One bar of a chart.

    Attributes:
        label: the bar's name.
        value: a finite number, which can be negative.
        text: the value as it is shown.
        is_reference: whether the other bars are compared with this bar, which is then grey.
    """

    label: str
    value: float
    text: str
    is_reference: bool = False


def render_bar_chart(bars: Sequence[Bar]) -> str:
    """Return an SVG element with one or more bars, which all start at zero."""
    low = min(0.0, *(bar.value for bar in bars))
    high = max(0.0, *(bar.value for bar in bars))
    scale = (CHART_WIDTH - LABEL_WIDTH - VALUE_WIDTH) / (high - low or 1)
    rows = []
    for index, bar in enumerate(bars):
        top = index * ROW_HEIGHT
        left = LABEL_WIDTH + (min(bar.value, 0) - low) * scale
        width = abs(bar.value) * scale
        rows.append(
            f'<text class="end" x="{LABEL_WIDTH - 8}" y="{top + 20}">{escape(bar.label)}</text>'
            f'<rect class="{"c7" if bar.is_reference else "c0"}" x="{left:.1f}" y="{top + 5}" '
            f'width="{width:.1f}" height="20"/>'
            f'<text x="{left + width + 6:.1f}" y="{top + 20}">{escape(bar.text)}</text>'
        )
    description = escape(", ".join(f"{bar.label} {bar.text}" for bar in bars))
    return (
        f'<svg viewBox="0 0 {CHART_WIDTH} {len(bars) * ROW_HEIGHT}" role="img" '
        f'aria-label="{description}">{"".join(rows)}</svg>'
    )
