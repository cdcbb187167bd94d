"""Which devices are at an edge after moves."""

import pytest

from hierfl.config import load_config
from hierfl.edge.placed_devices import PlacedDevices
from hierfl.errors import PayloadError, TooFewMembers
from hierfl.link.memory_grid import MemoryGrid
from hierfl.protocol.messages import Base
from hierfl.protocol.placement import DevicePlacement

OWN = ["east-0", "east-1", "east-2"]
SWAP = DevicePlacement(away={"east-1": "west", "west-0": "east"})


@pytest.fixture
def grid():
    return MemoryGrid(dict.fromkeys([*OWN, "west-0"]))


@pytest.fixture
def placed(grid):
    return PlacedDevices(load_config(None, ["failover={}"]), "east", grid)


def make_base(placement):
    return Base(0, placement=placement.to_text())


def test_the_members_are_the_devices_that_stay_and_the_guests(placed, grid):
    placed.placement = placed.parse_placement(make_base(SWAP))
    expected = ["east-0", "east-2", "west-0"]
    assert [grid.names[node_id] for node_id in placed.choose_members(1)] == expected
    assert [child.name for child in grid.roster if child.member.in_round] == expected
    assert placed.list_own_and_guests() == [*OWN, "west-0"]
    placed.check_members()


def test_a_guest_that_may_not_use_the_edge_is_refused(placed):
    with pytest.raises(PayloadError, match="may not use east"):
        placed.parse_placement(make_base(DevicePlacement(away={"west-1": "east"})))


def test_a_round_is_repeated_only_if_it_has_counted_and_its_devices_stay(placed):
    assert placed.can_repeat_round(make_base(DevicePlacement(skipped=("west",))))
    assert not placed.can_repeat_round(make_base(DevicePlacement(skipped=("east",))))
    assert not placed.can_repeat_round(make_base(SWAP))


def test_devices_learn_nothing_of_other_clusters(placed):
    placed.placement = DevicePlacement(behind={"east-0": 1, "west-2": 1}, skipped=("west",))
    assert placed.encode_own_part() == '{"behind":{"east-0":1}}'


def test_lost_devices_are_unfinished_and_an_edge_without_any_gives_up(placed, grid):
    voters = placed.choose_members(1)
    for count, name in enumerate(OWN, 1):
        assert not placed.describe_shortage(voters)
        grid.roster.dismiss(grid.roster[name], "it is switched off")
        assert placed.list_unfinished_devices() == OWN[:count]
    assert placed.describe_shortage(voters) == "all of its voters are lost"
    with pytest.raises(TooFewMembers, match="only 0"):
        placed.check_members()
