"""Blocks a parent until its `ParentMembership` lets the run begin."""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence

from hierfl.config import CLOUD, Config
from hierfl.errors import RunFailed
from hierfl.link.link_grid import LinkGrid
from hierfl.membership import events
from hierfl.membership.parent import ParentPhase
from hierfl.membership.policy import ExpectedNodes, StartPolicy
from hierfl.membership.states import MemberPresence
from hierfl.process.program import RUN_SECRET_VARIABLE
from hierfl.units import join_names

log = logging.getLogger(__name__)

ATTENDANCE_POLL_S = 0.5
"""Seconds between two checks for refused children; all other changes end the wait at once."""


class AttendancePolicy(StartPolicy):
    """The `StartPolicy` of this process, which can wait at a grid."""

    @classmethod
    def from_config(
        cls, config: Config, parent: str, expected_nodes: ExpectedNodes = None
    ) -> AttendancePolicy:
        """Return the policy of `parent`, which is the cloud, a region or an edge."""
        return cls.from_topology(config, parent, expected_nodes, is_launched())

    def wait_for_children(self, grid: LinkGrid) -> list[str]:
        """Wait for children according to this policy; return the names of the connected ones.

        Raises:
            RunFailed: if the grid is aborted.
        """
        roster = grid.roster
        roster.handle(events.GatheringBegan(self, needs_streams=True))
        while roster.membership.phase is ParentPhase.GATHERING:
            if not grid.wait_for_event(grid.now() + ATTENDANCE_POLL_S):
                for child in roster:
                    if child.refused and child.member.presence is not MemberPresence.EXCUSED:
                        roster.handle(events.ChildRefused(child.name))
        return [
            child.name
            for child in roster
            if child.member.is_connected and not child.member.is_guest
        ]


def is_launched() -> bool:
    """Return whether `hierfl run` has started this process."""
    return bool(os.environ.get(RUN_SECRET_VARIABLE))


def await_first_children(
    config: Config,
    parent: str,
    grid: LinkGrid,
    attendance: AttendancePolicy,
    is_resumed: bool = False,
) -> None:
    """Wait for the children to connect, if a run can begin without some, and begin the run.

    The first round then begins with all children that arrive in time, not only with the fastest.

    Raises:
        RunFailed: if too few edges connect to the cloud in time.
    """
    gathering = attendance.plan_connections(config, parent, is_resumed, is_launched())
    if gathering is None:
        grid.roster.begin(attendance.expected)
        return
    connected = gathering.wait_for_children(grid)
    if parent == CLOUD and len(connected) < gathering.min_children:
        raise make_missing_edges_error(grid.missing(), gathering.timeout)
    grid.roster.begin(attendance.choose_awaited(config, parent, connected))
    absent = [name for name in grid.missing() if name not in config.tree.later]
    if absent and parent != CLOUD:  # the cloud shows this in its views
        log.warning("beginning without %s", join_names(absent))


def make_missing_edges_error(missing: Sequence[str], seconds: float) -> RunFailed:
    """Return the error of a cloud whose edges did not connect in time."""
    return RunFailed(
        f"{', '.join(missing)} did not connect within {seconds:g} s",
        "Are these edges running, and can they reach the cloud at cloud.address?\n"
        "With cloud.min_edges, a run begins and goes on with fewer edges.",
    )
