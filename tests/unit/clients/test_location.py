"""At which edge a device votes, and with which rank."""

import numpy as np
import pytest

from hierfl.algorithms.base import Step
from hierfl.clients.location import DeviceLocation
from hierfl.config import load_config
from hierfl.errors import PayloadError
from hierfl.protocol.messages import Base
from hierfl.protocol.placement import DevicePlacement

AT_WEST = DevicePlacement(5, away={"east-1": "west"}, moved=("east-1",)).to_text()
START = Step(0, "east-1", 2, 0, np.float32(0.1))


@pytest.fixture
def location():
    return DeviceLocation("east-1", load_config(None, ["failover={}"]))


def test_a_guest_ranks_after_the_edges_own_devices_until_it_returns(location):
    assert location.join_cluster(AT_WEST, "")
    assert (location.edge, location.is_newcomer) == ("west", True)
    step = location.make_step(START, 7)
    assert (step.step, step.device, step.devices) == (7, 3, 4)
    assert location.join_cluster("", "")
    assert (location.edge, location.cluster) == ("east", ["east-0", "east-1", "east-2"])


def test_the_rank_counts_only_selected_devices(location):
    assert location.join_cluster("", f"{0b110:x}")
    step = location.make_step(START, 1)
    assert (step.device, step.devices) == (0, 2)


def test_the_serial_number_is_no_change_and_never_falls(location):
    for serial in (9, 3):
        assert not location.join_cluster(DevicePlacement(serial).to_text(), "")
        assert location.placement.serial == 9


@pytest.mark.parametrize("placement", ["{", '{"away": {"east-1": "north"}}'])
def test_a_bad_placement_changes_nothing(location, placement):
    with pytest.raises(PayloadError):
        location.join_cluster(placement, "1")
    assert (location.edge, location.selected) == ("east", "")


def test_a_device_stays_without_failover_or_mobility():
    location = DeviceLocation("east-1", load_config(None, []))
    assert not location.join_cluster(AT_WEST, "")
    assert location.edge == "east"


def test_only_rounds_after_the_last_counted_one_are_discarded(location):
    base = Base(0, placement=DevicePlacement(behind={"east-1": 2}).to_text())
    assert [location.is_round_discarded(round_, base) for round_ in (2, 3)] == [False, True]
    assert location.will_be_newcomer(base)
    assert not location.is_round_discarded(3, Base(0))
    assert not location.will_be_newcomer(Base(0))
