"""Lets the devices adapt the run's model, and waits a limited time for their comparison."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass
from typing import Any

from hierfl.cloud.views.base import View, Waiting
from hierfl.config import Config
from hierfl.learning.adaptation.candidates import summarize_adaptation
from hierfl.learning.training.tasks import Task
from hierfl.link.base_grid import BaseGrid
from hierfl.protocol.adaptation_sums import AdaptationSums
from hierfl.protocol.messages import AdaptRequest, AdaptStatus
from hierfl.rounds.adaptation import AdaptationPoller
from hierfl.units import format_count

POLL_INTERVAL_RANGE_S = (0.05, 2.0)
"""The shortest and the longest pause in seconds between two requests for the devices' status.
Within this range, the cloud pauses for a twentieth of the time that it has waited so far."""

MAX_EARLY_PAUSE_S = 10.0
"""The longest pause in seconds on real links, while the end of the adaptation is far away."""

PROGRESS_INTERVAL_S = 5.0
STRAGGLER_FACTOR = 3.0


@dataclass
class AdaptationDeadline:
    """Decides how long the cloud waits; all times are seconds since the first request.

    Attributes:
        grace_s: once half of the devices have finished, the others get this time, in addition to
            `STRAGGLER_FACTOR` times what that half has needed.
        stall_s: the longest time in which no device makes progress.
    """

    grace_s: float
    stall_s: float
    _half_finished_at: float = math.inf
    _advanced_at: float = 0.0
    _progress: float = 0.0

    def is_over(self, status: AdaptStatus, now: float) -> bool:
        """Note the latest status, and return whether the wait ends."""
        if status.finished >= status.working:
            self._half_finished_at = min(self._half_finished_at, now)
        if status.finished + status.progress > self._progress:
            self._progress = status.finished + status.progress
            self._advanced_at = now
        is_late = now > STRAGGLER_FACTOR * self._half_finished_at + self.grace_s
        return not status.working or is_late or now > self._advanced_at + self.stall_s


def adapt_on_devices(
    config: Config, task: Task, grid: BaseGrid, view: View, round_: int, devices: int
) -> dict[str, Any] | None:
    """Let the devices adapt the model; return an `AdaptationRecord`'s fields, None without `adapt`.

    Args:
        config: the configuration.
        task: computes the metrics.
        grid: the edges; its `best` names the run's model.
        view: shows the progress.
        round_: the round of the final base.
        devices: the number of devices that have taken part in the run.
    """
    if config.adapt is None:
        return None
    record = summarize_adaptation(task, _collect_sums(config, grid, round_, view), devices)
    return record.model_dump() | {"private": config.privacy is not None and not record.metrics}


def _collect_sums(config: Config, grid: BaseGrid, round_: int, view: View) -> AdaptationSums:
    """Start the adaptation, show its progress, and return the sums of the punctual devices."""
    poller = AdaptationPoller(config, grid)
    deadline = AdaptationDeadline(config.quorum.step_timeout, config.quorum.round_timeout)
    if config.runtime == "memory":  # the devices take turns here, so none of them is late
        deadline = AdaptationDeadline(math.inf, math.inf)
    view.handle(Waiting("adapting the model to each device"))
    started_at = time.monotonic()
    shown_at = 0.0
    while True:
        status = poller.poll(round_, AdaptRequest(grid.best))
        now = time.monotonic() - started_at
        if deadline.is_over(status, now):
            return AdaptationSums.from_status(status)
        if now >= shown_at + max(PROGRESS_INTERVAL_S, shown_at / 10):
            shown_at = now
            view.handle(Waiting(_describe_progress(status)))
        shortest, longest = POLL_INTERVAL_RANGE_S
        pause = min(max(now / 20, shortest), longest)
        if config.runtime != "memory":  # each request costs each device 400 bytes
            limit = min(MAX_EARLY_PAUSE_S, deadline.grace_s / 3, deadline.stall_s / 3)
            pause = max(pause, min(_compute_early_pause_s(status, now), limit))
        time.sleep(pause)


def _compute_early_pause_s(status: AdaptStatus, waited_s: float) -> float:
    """Return the seconds to pause while the end of the adaptation is far away.

    The pause is a quarter of the time that is probably left, but at most half of the time so far.
    """
    done = status.finished + status.progress
    left_s = waited_s * (status.working - status.progress) / done if done else math.inf
    return min(left_s / 4, waited_s / 2)


def _describe_progress(status: AdaptStatus) -> str:
    devices = status.working + status.finished
    share = (status.finished + status.progress) / devices
    return f"adapting: {share:.0%}, {status.finished} of {format_count(devices, 'device')} finished"
