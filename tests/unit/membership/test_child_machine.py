"""The child's state machine, driven by hand."""

from __future__ import annotations

from hierfl.membership.child import ChildMembership, LinkCommand, LinkEvent, LinkNews


def tell(machine, now, news=LinkNews.TICK, parent=""):
    return machine.handle(LinkEvent(news, parent), now)


def make_device():
    device = ChildMembership(["east", "west"], 0, after=10, patience=600)
    assert tell(device, 0) == [(LinkCommand.CALL, "east")]
    return device


def test_a_device_moves_and_returns():
    device = make_device()
    tell(device, 1, LinkNews.WELCOMED, "east")
    assert tell(device, 50, LinkNews.LOST, "east") == [] and device.next_deadline == 60
    assert tell(device, 60) == [(LinkCommand.CALL, "west")]
    tell(device, 61, LinkNews.WELCOMED, "west")
    tell(device, 62, LinkNews.FOLLOWED, "west")
    assert tell(device, 200, LinkNews.WELCOMED, "east") == []
    assert tell(device, 201, LinkNews.FOLLOWED, "east") == [(LinkCommand.HANG_UP, "west")]


def test_a_second_process_does_not_try_other_edges():
    device = make_device()
    tell(device, 1, LinkNews.NAME_TAKEN, "east")
    assert tell(device, 599) == []
    assert tell(device, 600) == [(LinkCommand.GIVE_UP, "east")]


def test_an_edge_between_runs_is_believed_only_if_no_other_has_a_run():
    for news, actions in {
        LinkNews.WELCOMED: [],
        LinkNews.NO_RUN: [(LinkCommand.FAIL, "east")],
    }.items():
        device = make_device()
        assert tell(device, 1, LinkNews.NO_RUN, "east") == [(LinkCommand.CALL, "west")]
        assert tell(device, 2, news, "west") == actions


def test_an_edge_without_its_parent_releases_its_devices():
    edge = ChildMembership(["cloud"], 0, after=10, has_children=True)
    tell(edge, 0)
    tell(edge, 1, LinkNews.WELCOMED, "cloud")
    assert tell(edge, 30, LinkNews.LOST, "cloud") == []
    assert tell(edge, 40) == [(LinkCommand.RELEASE_CHILDREN, "cloud")]
    assert tell(edge, 90, LinkNews.WELCOMED, "cloud") == [(LinkCommand.ADMIT_CHILDREN, "cloud")]
