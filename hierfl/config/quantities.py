"""Rates and times as strings with units: 250kbit, 1.5mbit, 20ms, 24h."""

from __future__ import annotations

import re

_RATE = re.compile(r"([0-9]{1,18}(?:\.[0-9]+)?)(bit|kbit|mbit|gbit)")
_DELAY = re.compile(r"([0-9]{1,18}(?:\.[0-9]+)?)(us|ms|s)")
_PERIOD = re.compile(r"([0-9]+(?:\.[0-9]+)?)(s|min|h|d)")
_DURATION = re.compile(r"([0-9]{1,9}(?:\.[0-9]+)?)(us|ms|s|min|h)")
_SECONDS = {"s": 1, "min": 60, "h": 3600, "d": 86400}
_BITS = {"bit": 1, "kbit": 10**3, "mbit": 10**6, "gbit": 10**9}
_MICROSECONDS = {"us": 1, "ms": 10**3, "s": 10**6}

LEAST_RATE = 1000
"""The smallest rate, in bits per second: a packet of 1500 bytes takes 12 s."""


def bits_per_second(rate: str) -> int:
    """Return a rate in bits per second.

    Raises:
        ValueError: if it is not a rate, or below 1 kbit/s.

    >>> [bits_per_second(rate) for rate in ("250kbit", "0.25mbit", "1gbit")]
    [250000, 250000, 1000000000]
    """
    match = _RATE.fullmatch(rate)
    if match is None or (bits := round(float(match[1]) * _BITS[match[2]])) < LEAST_RATE:
        raise ValueError("should be a rate of at least 1kbit, such as 250kbit, 1.5mbit or 1gbit")
    return bits


def microseconds(delay: str) -> int:
    """Return a delay in microseconds.

    Raises:
        ValueError: if it is not a delay, or longer than a minute.

    >>> [microseconds(delay) for delay in ("20ms", "0.5s", "80us")]
    [20000, 500000, 80]
    """
    match = _DELAY.fullmatch(delay)
    if match is None or (time := round(float(match[1]) * _MICROSECONDS[match[2]])) > 60 * 10**6:
        raise ValueError("should be a delay of at most a minute, such as 20ms or 0.5s")
    return time


def duration(time: object) -> float:
    """Return a duration in seconds.

    Raises:
        ValueError: if it is none.

    >>> [duration(time) for time in ("40ms", "1.5s", "2min")]
    [0.04, 1.5, 120.0]
    """
    match = _DURATION.fullmatch(str(time))
    if match is None:
        raise ValueError("should be a time such as 500ms, 10s or 2min")
    number, unit = float(match[1]), match[2]
    return number * _SECONDS[unit] if unit in _SECONDS else number * _MICROSECONDS[unit] / 1e6


def seconds(period: str) -> float:
    """Return a period in seconds.

    Raises:
        ValueError: if it is not a period of at least a second and at most a year.

    >>> [seconds(period) for period in ("24h", "30min", "7d")]
    [86400.0, 1800.0, 604800.0]
    """
    match = _PERIOD.fullmatch(period)
    if match is None or not 1 <= (time := float(match[1]) * _SECONDS[match[2]]) <= 366 * 86400:
        raise ValueError("should be a period such as 30min, 24h or 7d")
    return time
