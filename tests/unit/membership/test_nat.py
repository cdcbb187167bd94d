"""What a waiting child concludes from lost connections."""

import pytest

from hierfl.membership.nat import NatEstimate


@pytest.mark.parametrize(("nat_s", "ping_s"), [(300, 270), (120, 108), (60, 43), (30, 17), (5, 17)])
def test_pings_settle_below_the_timeout_of_the_nat(nat_s, ping_s):
    estimate = NatEstimate(270, 5)
    for _ in range(20):
        if estimate.ping_s > nat_s:
            estimate.record_loss(estimate.ping_s + min(estimate.ping_s, 30))
    assert round(estimate.ping_s) == ping_s


@pytest.mark.parametrize("losses", [[300], [300, 0, 300], [300, 4000, 300], [20] * 10, [4000] * 10])
def test_outages_and_restarts_are_not_taken_for_a_nat(losses):
    estimate = NatEstimate(270, 5)
    assert not any(map(estimate.record_loss, losses))
    assert not estimate.prefers_hanging_up(86400)


def test_a_child_hangs_up_only_if_the_run_is_known_to_be_far():
    estimate = NatEstimate(270, 5)
    assert [estimate.record_loss(300) for _ in range(2)] == [False, True]
    choices = map(estimate.prefers_hanging_up, (86400, 7200, 3600, -86400, None))
    assert [*choices] == [True, True, False, False, False]
