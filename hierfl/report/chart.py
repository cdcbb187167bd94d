"""Renders the line charts of reports and of the live page as SVG, without libraries or scripts."""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from html import escape
from itertools import accumulate, pairwise

from hierfl.records.json_files import JsonRow
from hierfl.units import format_bytes, format_duration, format_energy

CHART_WIDTH = 440
CHART_HEIGHT = 230
MARGIN_LEFT = 62
MARGIN_RIGHT = 16
MARGIN_TOP = 10
MARGIN_BOTTOM = 42
CHARACTER_WIDTH = 8.4
"""The width of a digit of the ticks' labels in a wide font, in the units of the margins."""
COLOUR_COUNT = 8
"""The number of colours in the style sheet: `.c0` to `.c7`."""
DASH_PATTERNS: tuple[tuple[int, ...], ...] = (
    (),
    (8, 4),
    (2, 3),
    (10, 3, 2, 3),
    (16, 5),
    (8, 3, 2, 3, 2, 3),
    (4, 7),
)
"""The lengths of the dashes and gaps of each line style, `.d0` to `.d6`, for a line of width 2."""

MAX_TICK_INTERVALS = 5
"""The maximum number of intervals between the ticks of an axis."""

MAX_TOOLTIPS = 30
"""The maximum number of points on a curve that get a tooltip."""

X_AXIS_FORMATS: dict[str, tuple[str, Callable[[float], str]]] = {
    "round": ("round", "{:,.0f}".format),
    "run": ("run", "{:,.0f}".format),
    "bytes": ("payload sent and received by a device", format_bytes),
    "bytes_all": ("payload on all links", format_bytes),
    "joules": ("energy", format_energy),
    "wall_s": (
        "time",
        lambda seconds: f"{seconds:g} s" if seconds < 60 else format_duration(seconds),
    ),
}
"""The x axes: their labels, and the formats of their values."""

LOG_AXIS_RATIO = 5.0
"""Runs whose traffic differs by more than this factor are drawn on a logarithmic axis."""

EVENT_MARK_LABELS = {
    "fault": "a node is missing or has a fault",
    "back": "a node joins or is back",
    "move": "a device moves to another edge",
}
"""The legend of the vertical lines that mark events, by their CSS class."""


def _format_dash_css(style: int, pattern: Sequence[int]) -> str:
    """Return the rules that give a curve, and its sample in a legend, the dashes of a style."""
    sample = "width: 2.2rem; height: 3px; vertical-align: middle; border-radius: 0;"
    if not pattern:
        return f".legend li.d{style}::before {{ {sample} }}\n"
    stops = ", ".join(
        f"{'#0000' if index % 2 else 'var(--c)'} {start}px {end}px"
        for index, (start, end) in enumerate(pairwise([0, *accumulate(pattern)]))
    )
    return (
        f"svg .d{style} polyline {{ stroke-dasharray: {' '.join(map(str, pattern))}; }}\n"
        f".legend li.d{style}::before {{ {sample}\n"
        f"  background: repeating-linear-gradient(90deg, {stops}); }}\n"
    )


CHART_CSS = """\
svg { width: 100%; height: auto; display: block; }
svg text { fill: var(--fg); font-size: 13px; }
svg .end { text-anchor: end; } svg .mid { text-anchor: middle; } svg .label { font-size: 14px; }
svg .grid { stroke: var(--line); stroke-width: 1; }
.fault { --c: #d64545; --dash: solid; } .back { --c: #27966b; --dash: dashed; }
.move { --c: #8f5bd6; --dash: dotted; }
svg .fault, svg .back, svg .move { stroke: var(--c); stroke-width: 1.5; }
svg .back { stroke-dasharray: 5 3; } svg .move { stroke-dasharray: 1.5 2.5; }
svg polyline { fill: none; stroke: var(--c); stroke-width: 2; stroke-linejoin: round; }
svg .band { fill: var(--c); opacity: .18; }
svg circle { fill: var(--c); } svg .tip { opacity: 0; } svg .tip:hover { opacity: 1; }
svg rect.c0, svg rect.c7 { fill: var(--c); }
.c0 { --c: #2f6fde; } .c1 { --c: #d9822b; } .c2 { --c: #27966b; } .c3 { --c: #c23030; }
.c4 { --c: #8f5bd6; } .c5 { --c: #00998c; } .c6 { --c: #b04a8a; } .c7 { --c: #7a7f87; }
.legend { list-style: none; padding: 0; display: flex; flex-wrap: wrap; gap: .25rem 1rem;
  margin: .5rem 0; }
.legend li::before { content: ""; display: inline-block; width: .8rem; height: .8rem;
  margin-right: .4rem; border-radius: 2px; background: var(--c); print-color-adjust: exact; }
.legend li.mark::before { width: 0; height: .9rem; vertical-align: middle; background: none;
  border-left: 2px var(--dash) var(--c); border-radius: 0; }
""" + "".join(_format_dash_css(*style) for style in enumerate(DASH_PATTERNS))
"""The style sheet of charts, also on the live page; it needs `--fg` and `--line`."""

ChartPoints = Sequence[tuple[float, float]]


@dataclass(frozen=True)
class ChartSeries:
    """One labelled curve of an SVG line chart.

    Attributes:
        label: the curve's name in the legend.
        points: the curve's (x, y) points, all finite.
        spread: for each point, the half height of a band around the curve; empty: no band.
    """

    label: str
    points: ChartPoints
    spread: Sequence[float] = ()

    def list_band_corners(self) -> list[tuple[float, float]]:
        """Return the outline of the band, along its upper edge and back; [] without a band."""
        pairs = [*zip(self.points, self.spread, strict=False)]
        upper = [(x, y + spread) for (x, y), spread in pairs]
        lower = [(x, y - spread) for (x, y), spread in reversed(pairs)]
        return upper + lower


def choose_ticks(low: float, high: float) -> list[float]:
    """Return multiples of 1, 2 or 5 times a power of ten that enclose [low, high].

    >>> choose_ticks(0.1, 0.97)
    [0.0, 0.2, 0.4, 0.6, 0.8, 1.0]
    >>> choose_ticks(3, 3)
    [3.0]
    """
    if not high > low:
        return [float(low)]
    rough = (high - low) / MAX_TICK_INTERVALS
    power = 10.0 ** math.floor(math.log10(rough))
    step = next(factor * power for factor in (1, 2, 5, 10) if factor * power >= rough * (1 - 1e-9))
    first = math.floor(low / step + 1e-9)
    last = math.ceil(high / step - 1e-9)
    return [float(f"{index * step:.15g}") for index in range(first, last + 1)]


def choose_log_ticks(low: float, high: float) -> list[float]:
    """Return a few round values in [low, high], which is positive; if possible, powers of ten.

    >>> choose_log_ticks(7e5, 5e8), choose_log_ticks(15, 300)
    ([1000000.0, 10000000.0, 100000000.0], [20.0, 50.0, 100.0, 200.0])
    """
    exponents = range(math.floor(math.log10(low)), math.ceil(math.log10(high)) + 1)
    for factors in ((1,), (1, 2, 5)):
        values = (factor * 10.0**exponent for exponent in exponents for factor in factors)
        ticks = [value for value in values if low <= value <= high]
        if len(ticks) > 1:
            return ticks[:: math.ceil(len(ticks) / MAX_TICK_INTERVALS)]
    return [tick for tick in choose_ticks(low, high) if low <= tick <= high]


def _enclose_in_log_ticks(low: float, high: float) -> list[float]:
    """Return a few round values that enclose [low, high], which is positive.

    >>> _enclose_in_log_ticks(15, 300), _enclose_in_log_ticks(15, 3000)
    ([10.0, 20.0, 50.0, 100.0, 200.0, 500.0], [10.0, 100.0, 1000.0, 10000.0])
    """
    first = math.floor(math.log10(low))
    last = math.ceil(math.log10(high))
    values = [factor * 10.0**power for power in range(first, last + 1) for factor in (1, 2, 5)]
    ticks = values[max(bisect_right(values, low) - 1, 0) : bisect_left(values, high) + 1]
    if len(ticks) <= MAX_TICK_INTERVALS + 1:
        return ticks
    stride = math.ceil((last - first) / MAX_TICK_INTERVALS)
    return [10.0**power for power in range(first, last + stride, stride)]


def render_line_chart(
    series: Sequence[ChartSeries],
    x: str,
    y: str,
    events: Sequence[JsonRow] = (),
    from_zero: bool = False,
    width: int = CHART_WIDTH,
    beside: Sequence[ChartSeries] = (),
) -> str:
    """Return a chart as an SVG element, or a short HTML text if there are no points.

    Args:
        series: the curves; a curve without points is not drawn, but keeps its colour.
        x: one of `X_AXIS_FORMATS`.
        y: the name of the values; accuracies are shown in %.
        events: lines of events.jsonl, drawn as vertical lines if `x` is the time. An event outside
            the curves' range is drawn at the nearest end.
        from_zero: whether the y axis starts at 0.
        width: the width in the units of `CHART_HEIGHT`.
        beside: the curves of neighbouring charts, which get the same y axis as this chart.
    """
    x_label, x_format = X_AXIS_FORMATS[x]

    def y_format(value: float) -> str:
        return f"{100 * value:.4g}%" if y.endswith("accuracy") else f"{value:.4g}"

    curves = [(index, curve) for index, curve in enumerate(series) if curve.points]
    if not curves:
        return f'<p class="empty">{escape(y)}: nothing to draw yet</p>'
    xs = [position for _, curve in curves for position, _ in curve.points]
    ys = [
        value
        for curve in (*series, *beside)
        for _, value in (*curve.points, *curve.list_band_corners())
    ]
    low, high = _widen_single_value(min(ys), max(ys))
    if y.endswith("accuracy") and min(ys) >= 0 and max(ys) <= 1:
        low = max(low, 0.0)
        high = min(high, 1.0)
    y_ticks = choose_ticks(min(low, 0.0) if from_zero else low, high)
    longest = max((len(y_format(tick)) for tick in y_ticks), default=0)
    left = max(MARGIN_LEFT, round(CHARACTER_WIDTH * longest) + 8)
    right = width - MARGIN_RIGHT
    ends = [curve.points[-1][0] for _, curve in curves]
    to_x, x_ticks = _build_x_axis(
        xs, x == "bytes" and min(xs) > 0 and max(ends) > LOG_AXIS_RATIO * min(ends), left, right
    )
    x_ticks = [tick for tick in x_ticks if x not in ("round", "run") or tick % 1 == 0]
    to_y = _make_linear_scale(y_ticks[0], y_ticks[-1], CHART_HEIGHT - MARGIN_BOTTOM, MARGIN_TOP)
    bottom = CHART_HEIGHT - MARGIN_BOTTOM
    parts = [
        f'<svg viewBox="0 0 {width} {CHART_HEIGHT}" role="img" '
        f'aria-label="{escape(f"{y} against {x_label}")}">'
    ]
    for tick in y_ticks:
        position = to_y(tick)
        parts.append(
            f'<line class="grid" x1="{left}" x2="{right}" y1="{position}" y2="{position}"/>'
        )
        parts.append(
            f'<text x="{left - 6}" y="{position + 4:g}" class="end">{y_format(tick)}</text>'
        )
    for tick in x_ticks:
        label = x_format(tick)
        middle = min(to_x(tick), width - CHARACTER_WIDTH * len(label) / 2)
        parts.append(f'<text x="{middle:g}" y="{bottom + 18}" class="mid">{label}</text>')
    for event in events if x == "wall_s" else ():
        position = to_x(min(max(event["wall_s"], min(xs)), max(xs)))
        kind = _classify_event(event)
        text = f"{event['wall_s']:.1f} s: {event['node']} {event['what']}"
        parts.append(
            f'<line class="{kind}" x1="{position}" x2="{position}" y1="{MARGIN_TOP}" y2="{bottom}">'
            f"<title>{escape(text)}</title></line>"
        )
    parts.append(
        f'<text x="{(left + right) / 2:g}" y="{CHART_HEIGHT - 6}" class="mid label">'
        f"{escape(x_label)}</text>"
    )
    for index, curve in curves:
        points = curve.points
        line = " ".join(f"{to_x(a)},{to_y(b)}" for a, b in points)
        parts.append(f'<g class="{_get_series_classes(index)}">')
        if outline := " ".join(f"{to_x(a)},{to_y(b)}" for a, b in curve.list_band_corners()):
            parts.append(f'<polygon class="band" points="{outline}"/>')
        parts.append(f'<polyline points="{line}"/>')
        for from_end, (a, b) in enumerate(points[:: -math.ceil(len(points) / MAX_TOOLTIPS)]):
            # The last point is always visible, the others only under the pointer.
            attributes = 'class="tip" r="5"' if from_end else 'r="3"'
            tip = f"<title>{escape(curve.label)}: {y_format(b)} at {x_format(a)}</title>"
            parts.append(f'<circle {attributes} cx="{to_x(a)}" cy="{to_y(b)}">{tip}</circle>')
        parts.append("</g>")
    return "".join(parts) + "</svg>"


def render_figure(caption: str, *parts: str) -> str:
    """Wrap a chart, and optionally its legend, in an HTML figure with a caption."""
    return f"<figure><figcaption>{escape(caption)}</figcaption>{''.join(parts)}</figure>"


def render_legend(labels: Sequence[str]) -> str:
    """Return the legend of charts with these series as an HTML list, without empty labels."""
    items = "".join(
        f'<li class="{_get_series_classes(index)}">{escape(label)}</li>'
        for index, label in enumerate(labels)
        if label
    )
    return f'<ul class="legend">{items}</ul>'


def render_event_legend(events: Sequence[JsonRow]) -> str:
    """Return the legend of the marks of these lines of events.jsonl; "" if there are none."""
    kinds = {*map(_classify_event, events)}
    items = "".join(
        f'<li class="mark {kind}">{label}</li>'
        for kind, label in EVENT_MARK_LABELS.items()
        if kind in kinds
    )
    return f'<ul class="legend">{items}</ul>' if items else ""


def _classify_event(event: JsonRow) -> str:
    """Return the key in `EVENT_MARK_LABELS` for a line of events.jsonl."""
    if event.get("kind") == "move":
        return "move"
    return "fault" if event["bad"] else "back"


def _get_series_classes(index: int) -> str:
    """Return a curve's CSS classes; the first 56 curves differ in their colour or their dashes."""
    return f"c{index % COLOUR_COUNT} d{index % len(DASH_PATTERNS)}"


def _build_x_axis(
    xs: Sequence[float], is_logarithmic: bool, left: float, right: float
) -> tuple[Callable[[float], float], list[float]]:
    """Return the function from values to positions from `left` to `right`, and the ticks."""
    if not is_logarithmic:
        ticks = choose_ticks(min(0.0, *xs), max(xs))
        return _make_linear_scale(ticks[0], ticks[-1], left, right), ticks
    ticks = _enclose_in_log_ticks(min(xs), max(xs))
    to_position = _make_linear_scale(math.log10(ticks[0]), math.log10(ticks[-1]), left, right)
    return lambda x: to_position(math.log10(x)), ticks


def _widen_single_value(low: float, high: float) -> tuple[float, float]:
    """Return the interval, with a margin at both ends if it would be empty."""
    margin = 0.0 if high > low else abs(high) * 0.05 or 1.0
    return low - margin, high + margin


def _make_linear_scale(
    low: float, high: float, start: float, end: float
) -> Callable[[float], float]:
    """Return the linear function from [low, high] to [start, end], rounded to 0.1."""
    span = (high - low) or 1.0
    return lambda value: round(start + (value - low) / span * (end - start), 1)
