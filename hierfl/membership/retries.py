"""Decides when a child calls one parent again, and when it gives that parent up.

`ChildMembership` chooses the parents; this schedule spaces the attempts within each call.
"""

from __future__ import annotations

from enum import Enum

from hierfl.membership.deadlines import MAX_RETRY_DELAY_S

MIN_RETRY_DELAY_S = 0.05
"""The shortest delay between two attempts, which is half the time without a parent so far."""

FIRST_CONNECT_SPEEDUP = 10
"""A child that was never admitted retries this many times as often: its parent may be starting."""

DUPLICATE_TIMEOUT_S = 20.0
"""Seconds after which a process whose name was taken by another stops calling a vanished parent."""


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
        max_delay: the most seconds between two attempts.
    """

    def __init__(self, now: float, patience: float, max_delay: float) -> None:
        self._patience_s = patience
        self._max_delay_s = max_delay
        self.record_contact(now)

    def record_contact(self, now: float) -> None:
        """Note that the parent was reachable until now; patience and delays begin anew."""
        self._patient_since = now
        self._failing_since = now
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
        return max(min(delay, self._max_delay_s), MIN_RETRY_DELAY_S)
