"""Formats bytes, times, counts and metrics for users."""

from __future__ import annotations

import time
from collections.abc import Sequence

HOUR_S = 3600.0
DAY_S = 24 * HOUR_S

_BYTE_UNITS = ("B", "kB", "MB", "GB", "TB", "PB")


def format_bytes(count: float) -> str:
    """Format bytes in decimal units, with three digits.

    >>> [format_bytes(count) for count in (0, 999, 10366, 37_300_000, 999_999)]
    ['0 B', '999 B', '10.4 kB', '37.3 MB', '1.00 MB']
    """
    unit = 0
    while unit + 1 < len(_BYTE_UNITS) and round(count, 1 if unit else 0) >= 999.5:
        count /= 1000
        unit += 1
    # The limits lie just below 100 and 10, where rounding adds a digit before the point.
    if unit == 0 or count >= 99.95:
        decimals = 0
    elif count >= 9.995:
        decimals = 1
    else:
        decimals = 2
    return f"{count:.{decimals}f} {_BYTE_UNITS[unit]}"


def format_energy(joules: float) -> str:
    """Format joules with three digits.

    >>> [format_energy(joules) for joules in (0.25, 999.6, 4_200_000)]
    ['0.25 J', '1 kJ', '4.2 MJ']
    """
    for unit in ("J", "kJ", "MJ"):
        if joules < 999.5:
            return f"{joules:.3g} {unit}"
        joules /= 1000
    return f"{joules:.3g} GJ"


def format_duration(seconds: float) -> str:
    """Format seconds as minutes:seconds or hours:minutes:seconds.

    >>> [format_duration(seconds) for seconds in (0.2, 59.6, 754, 3723)]
    ['0:00', '1:00', '12:34', '1:02:03']
    """
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"


def format_time(seconds: float, now: float | None = None) -> str:
    """Format a local time; the date is left out if it is today's.

    Args:
        seconds: seconds since 1970.
        now: the current time in seconds since 1970; None reads the clock.
    """
    then = time.localtime(seconds)
    today = time.localtime(now)
    return time.strftime("%H:%M:%S" if then[:3] == today[:3] else "%Y-%m-%d %H:%M:%S", then)


def format_latency(seconds: float) -> str:
    """Format a duration from microseconds to hours.

    >>> [format_latency(seconds) for seconds in (0.00123, 0.9999, 4.56, 3700)]
    ['1.23 ms', '1 s', '4.56 s', '1:01:40']
    """
    if seconds < 0.9995:  # more would be rounded to 1e+03 ms
        return f"{1000 * seconds:.3g} ms"
    return f"{seconds:.3g} s" if seconds < 100 else format_duration(seconds)


def format_metric(metric: str, value: float | None) -> str:
    """Format a metric of a model: an accuracy in %, a count as it is, others with four digits.

    >>> format_metric("accuracy", 0.96668), format_metric("loss", 0.25)
    ('96.67%', '0.2500')
    >>> format_metric("mse", 1.23456e-5), format_metric("errors", 11.0)
    ('1.235e-05', '11')
    """
    if value is None:
        return "-"
    if metric.endswith("accuracy"):
        return f"{value:.2%}"
    if value and value == value // 1 and abs(value) < 1e6:
        return f"{value:.0f}"
    return f"{value:.4f}" if value == 0 or 0.01 <= abs(value) < 1e6 else f"{value:.4g}"


def format_count(count: int, noun: str) -> str:
    """Format a count with its noun.

    >>> format_count(1, "edge"), format_count(1200, "edge")
    ('1 edge', '1,200 edges')
    """
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def join_names(names: Sequence[str], max_names: int = 10) -> str:
    """Join names with commas; names beyond the first `max_names` are only counted.

    >>> join_names(["a", "b"])
    'a, b'
    """
    shown = names[:max_names]
    rest = len(names) - max_names
    return ", ".join(shown) + (f" and {rest} more" if rest > 0 else "")
