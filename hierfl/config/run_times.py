"""When the runs of `repeat` are due."""

from __future__ import annotations

from datetime import datetime, timedelta

from hierfl.config.quantities import parse_period_s
from hierfl.config.sections import Repeat
from hierfl.units import DAY_S


def compute_next_start(repeat: Repeat, last_start: float) -> float:
    """Return when the run after one that began at `last_start` is due, in seconds since 1970.

    With `repeat.when`, the result is one day later; a run that is unfinished by then is abandoned.

    >>> compute_next_start(Repeat(every="2h"), 1000.0)
    8200.0
    """
    if repeat.at is None:
        return last_start + get_period_s(repeat)
    begin = datetime.fromtimestamp(last_start)
    hour, minute = map(int, repeat.at.split(":"))
    then = begin.replace(hour=hour, minute=minute, second=0, microsecond=0)
    return (then if then > begin else then + timedelta(days=1)).timestamp()


def get_period_s(repeat: Repeat) -> float:
    """Return the seconds from one run to the next: `repeat.every`, or one day by default."""
    return DAY_S if repeat.every is None else parse_period_s(repeat.every)


def estimate_seconds_to_run(repeat: Repeat | None, now: float) -> float | None:
    """Return the seconds until the next run, as a node estimates them alone; None if unknown.

    Only the cloud knows when the period of `repeat.every` began, so the period counts as half over.
    """
    if repeat is None or repeat.when is not None:
        return None
    return get_period_s(repeat) / 2 if repeat.at is None else compute_next_start(repeat, now) - now
