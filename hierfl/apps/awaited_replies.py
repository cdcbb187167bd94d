"""Finds the children that hold up a round or a vote of a Flower app, for `hierfl status`."""

from __future__ import annotations

import time
from collections.abc import Callable

from hierfl.flower.link.voting_grid import VotingGrid
from hierfl.link.roster import ChildRecord
from hierfl.membership.states import MemberStanding
from hierfl.process.periodic import PeriodicThread
from hierfl.telemetry.progress import RepliesAwaited

CHECK_INTERVAL_S = 1.0

MIN_SILENCE_S = 3.0
"""Seconds without a reply or a ballot before a child is named; short rounds cause no reports."""


class AwaitedReplyReporter(PeriodicThread):
    """A context manager that reports, at each change, which children have long owed an answer.

    A child whose ballot waits for the ballots of other children owes nothing.

    Args:
        grid: the link to the children.
        send: receives the reports, in a thread.
        clock: returns seconds since 1970.
    """

    def __init__(
        self,
        grid: VotingGrid,
        send: Callable[[RepliesAwaited], None],
        clock: Callable[[], float] = time.time,
    ) -> None:
        super().__init__(self.report_if_changed, CHECK_INTERVAL_S, "awaited")
        self._roster = grid.roster
        self._votes = grid.votes
        self._send = send
        self._clock = clock
        self._owed_since: dict[tuple[ChildRecord, str, int], float] = {}  # child, message, ticket
        self._last_report = RepliesAwaited()
        self._is_forced = False

    def force_next_report(self) -> None:
        """Report at the next check even if nothing has changed."""
        self._is_forced = True

    def report_if_changed(self) -> None:
        """Look at the children now, and report if the set of awaited children has changed."""
        report = self._collect_report()
        if self._is_forced or report != self._last_report:
            self._is_forced = False
            self._last_report = report
            self._send(report)

    def _collect_report(self) -> RepliesAwaited:
        now = self._clock()
        before = self._owed_since
        self._owed_since = {}
        replies = []
        ballots = []
        for child, ticket in self._find_working_children().items():
            key = child, child.first_message_id, ticket
            since = self._owed_since[key] = before.get(key, now)
            if now - since < MIN_SILENCE_S:
                continue
            if self._votes.is_waiting_for(child):
                ballots.append((child.name, since))
            else:
                replies.append((child.name, since))
        return RepliesAwaited(tuple(replies), tuple(ballots))

    def _find_working_children(self) -> dict[ChildRecord, int]:
        """Return the children on which the parent depends now, each with its ticket of the vote."""
        tickets = {}
        for child in self._roster:
            ticket = self._votes.get_ticket(child)
            if ticket is not None and child.owes_reply:
                tickets[child] = ticket
        awaited = {
            child: ticket
            for child, ticket in tickets.items()
            if child.member.standing is MemberStanding.AWAITED or self._votes.is_waiting_for(child)
        }
        return awaited or tickets  # the others count only if the quorum needs them
