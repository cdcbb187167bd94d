"""Decides when a child calls one parent again, and when it gives that parent up.

`ChildMembership` chooses the parents; this schedule spaces the attempts within each call. The
delays grow with the time since the first failure. Between runs they grow further, most of all if
the parent has answered with a refusal, but never past the next run.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum

from hierfl.membership.deadlines import MAX_RETRY_DELAY_S
from hierfl.membership.idle import LEAD_S, MIN_CHECK_DELAY_S

MIN_RETRY_DELAY_S = 0.05
"""The shortest delay between two attempts, which is half the time without a parent so far."""

FIRST_CONNECT_SPEEDUP = 10
"""How much faster a child retries if it was never admitted, since its parent may be starting."""

DUPLICATE_TIMEOUT_S = 20.0
"""Seconds after which a process whose name was taken by another stops calling a vanished parent."""

REFUSAL_HEARTBEATS = 25
"""The approximate bytes of a refused attempt, as a multiple of an idle heartbeat's pings."""


class RetryVerdict(Enum):
    """What a child does after an attempt has failed."""

    RETRY = "it tries again"
    UNREACHABLE = "it gives up, since it has had no parent for too long"
    NAME_TAKEN = "it gives up, since another process has had its name for too long"
    PARENT_GONE = "it gives up, since another process had its name and the parent has vanished"


class RetrySchedule:
    """A child's attempts to reach one parent. Times are seconds on any monotonic clock.

    Args:
        now: the time.
        patience: seconds without the parent after which the child gives up.
        max_delay: the most seconds between two attempts to reach a parent that does not answer.
        min_delay: the fewest seconds between two attempts.
    """

    def __init__(
        self, now: float, patience: float, max_delay: float, min_delay: float = MIN_RETRY_DELAY_S
    ) -> None:
        self._min_delay_s = min_delay
        self._patience_s = patience
        self._max_delay_s = max_delay
        self.record_contact(now)

    def record_contact(self, now: float) -> None:
        """Note that the parent was reachable until now; patience and delays begin anew."""
        self._patient_since = now
        self._failing_since = now
        self._is_refused = False
        self._name_taken_at: float | None = None

    def renew_patience(self, now: float) -> None:
        """Note a failure that time will cure; the delays go on growing."""
        self._patient_since = now

    def judge_failure(self, now: float, is_duplicate: bool) -> RetryVerdict:
        """Note a failed attempt; `is_duplicate`: another process has the child's name there."""
        if is_duplicate:
            self._name_taken_at = now
        if self._name_taken_at is not None and now - self._name_taken_at > DUPLICATE_TIMEOUT_S:
            return RetryVerdict.PARENT_GONE
        if now - self._patient_since <= self._patience_s:
            return RetryVerdict.RETRY
        return RetryVerdict.UNREACHABLE if self._name_taken_at is None else RetryVerdict.NAME_TAKEN

    def compute_delay(self, now: float, was_admitted: bool) -> float:
        """Return the seconds until the next attempt, without jitter."""
        speedup = 1 if was_admitted else FIRST_CONNECT_SPEEDUP
        delay = min((now - self._failing_since) / 2, MAX_RETRY_DELAY_S) / speedup
        return max(min(delay, self._max_delay_s), self._min_delay_s)

    def record_idle_failure(self, now: float, is_refused: bool) -> None:
        """Note a failed attempt between runs; delays begin anew if its kind has changed."""
        if is_refused != self._is_refused:
            self._failing_since = now
        self._is_refused = is_refused

    def compute_idle_delay(self, now: float, seconds_to_runs: Iterable[float | None]) -> float:
        """Return the seconds until the next attempt between runs.

        Args:
            now: the time.
            seconds_to_runs: the seconds until the next run is due, by each source that the child
                has; negative if it is overdue, None if unknown.
        """
        failing_s = now - self._failing_since
        if self._is_refused:
            delay = min(failing_s / 2, REFUSAL_HEARTBEATS * self._max_delay_s)
        else:
            delay = min(failing_s / 10, self._max_delay_s)
        limits = (self._limit_delay(left) for left in seconds_to_runs if left is not None)
        return max(min([delay, *limits]), self._min_delay_s)

    def _limit_delay(self, seconds_left: float) -> float:
        """Return the longest delay with which the child is in time for a run."""
        if seconds_left > LEAD_S:
            return seconds_left - LEAD_S
        # Around the time of the run, the delays begin anew. A refusal costs a handshake.
        if self._is_refused:
            return seconds_left if seconds_left > 0 else max(-seconds_left / 2, MIN_CHECK_DELAY_S)
        return -seconds_left / 10
