"""Lengthens the pause between a node's attempts for as long as its parent refuses the node.

A deployed service, or a node with `repeat`, starts a new process after each refusal. So the time of
the first refusal is kept in a file, from which each process computes its pause.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from hierfl.config import Config
from hierfl.config.run_times import estimate_seconds_to_run
from hierfl.errors import PeerRefused
from hierfl.link.admission_watch import watch_admission
from hierfl.membership.idle import get_idle_heartbeat_s
from hierfl.membership.retries import RetrySchedule
from hierfl.units import format_duration

log = logging.getLogger(__name__)


@contextmanager
def back_off_while_refused(config: Config, name: str, marker: Path) -> Iterator[None]:
    """Enclose a node's wait and run, and pause before a `PeerRefused` leaves the block.

    Args:
        config: the configuration.
        name: the node's name.
        marker: a file for the time of the first refusal, since each attempt has a new process. The
            file is deleted as soon as the parent admits the node.
    """

    def forget_refusals() -> None:
        with suppress(OSError):
            marker.unlink()

    try:
        with watch_admission(name, forget_refusals):
            yield
    except PeerRefused as error:
        now = time.time()
        since = _load_first_refusal(marker, now)
        schedule = RetrySchedule(since, math.inf, get_idle_heartbeat_s(config), min_delay=0.0)
        schedule.record_idle_failure(since, is_refused=True)
        delay = schedule.compute_idle_delay(now, [estimate_seconds_to_run(config.repeat, now)])
        if delay:
            pause = format_duration(delay)
            log.error(
                "%s; the next attempt is in %s, or when it is restarted", error.message, pause
            )
            time.sleep(delay)
        raise
    forget_refusals()


def _load_first_refusal(marker: Path, now: float) -> float:
    """Return the time of the first refusal; if this is the first, store its time."""
    with suppress(OSError, ValueError):
        return int(marker.read_text(encoding="utf-8"))
    with suppress(OSError):
        marker.parent.mkdir(parents=True, exist_ok=True)
        marker.write_text(str(int(now)), encoding="utf-8")
    return now
