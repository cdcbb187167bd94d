"""For whom a parent waits before a run, and that its first round has all who have come."""

from __future__ import annotations

from dataclasses import replace

import pytest

from hierfl.config import load_config
from hierfl.errors import RunFailed
from hierfl.flower.link.voting_client import LinkClient
from hierfl.link.link_grid import LinkGrid
from hierfl.membership.policy import get_min_children
from hierfl.rounds.attendance import AttendancePolicy, await_first_children
from tests.link.trees import LIMIT_S, Leaf, echo_app, say

NIGHTLY = load_config(None, ["repeat={every: 24h}"])
DEVICES = NIGHTLY.tree.clusters["east"]


def test_a_single_run_needs_its_quorum() -> None:
    config = load_config(None, ["quorum.devices=0.6"])
    assert AttendancePolicy.from_config(config, "east") == AttendancePolicy(
        2, frozenset(), 600, 30, 2
    )
    assert AttendancePolicy.from_config(config, "cloud") == AttendancePolicy(
        2, frozenset(), 600, 0, 2
    )
    assert get_min_children(config, "east") is None


def test_the_first_of_several_runs_waits_for_all_and_begins_without_them() -> None:
    assert AttendancePolicy.from_config(NIGHTLY, "east") == AttendancePolicy(
        3, frozenset(), 600, 30, 1
    )
    assert AttendancePolicy.from_config(NIGHTLY, "cloud").timeout == 1200, "longer than its edges"
    assert get_min_children(NIGHTLY, "east") == 1


def test_later_runs_wait_for_devices_that_have_waited_and_for_their_edges() -> None:
    coming = frozenset({"east", "east-1", "west"})
    assert AttendancePolicy.from_config(NIGHTLY, "east", coming) == AttendancePolicy(
        1, coming & {*DEVICES}, 600, 30, 1
    )
    assert AttendancePolicy.from_config(NIGHTLY, "cloud", coming).expected == {"east"}


def test_all_that_come_are_awaited_and_an_edge_gives_up_when_none_is_left() -> None:
    attendance = AttendancePolicy.from_config(NIGHTLY, "east").restrict_to_enrolled(DEVICES[:2])
    with LinkGrid("127.0.0.1:0", DEVICES, quorum=1.0, least=1) as grid:
        address = grid.open()
        leaves = [Leaf(LinkClient(address, name, echo_app(name)), name) for name in DEVICES[:2]]
        await_first_children(NIGHTLY, "east", grid, replace(attendance, timeout=LIMIT_S))
        assert grid.roster.unawaited == {DEVICES[2]}
        assert len(grid.send_and_receive([say("x", n) for n in grid.names], timeout=LIMIT_S)) == 2
        grid.roster.patience = 0.01
        with pytest.raises(RunFailed, match=f"{DEVICES[2]} did not answer within"):
            grid.send_and_receive([say("x", 3)], timeout=LIMIT_S)
    assert [leaf.join() for leaf in leaves] == [None, None]
