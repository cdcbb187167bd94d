"""A cloud that is started again on a finished run ends the nodes that still wait for it."""

from __future__ import annotations

import threading

import pytest

from hierfl.config import load_config
from hierfl.errors import RunAlreadyFinished
from hierfl.flower.link.voting_client import LinkClient
from hierfl.link.enrolment_client import EnrolmentClient
from hierfl.rounds import between_runs
from tests.link.trees import LIMIT_S, Leaf, echo_app
from tests.support.machines.ports import reserve_address


@pytest.mark.parametrize(("parent", "child"), [("cloud", "east"), ("east", "east-0")])
def test_waiting_nodes_learn_that_the_run_is_over(
    parent: str, child: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = reserve_address()
    config = load_config(None, [f"{'cloud' if parent == 'cloud' else 'edges.0'}.address={address}"])
    told = threading.Event()
    monkeypatch.setattr(between_runs, "Event", lambda: told)
    cloud = threading.Thread(target=between_runs.announce_run_over, args=(config, parent, None))
    cloud.start()
    try:
        assert (
            Leaf(LinkClient(address, child, echo_app(child), patience=LIMIT_S), child).join()
            is None
        )
        with pytest.raises(RunAlreadyFinished, match="the run is done"):
            EnrolmentClient(address, child, patience=LIMIT_S).enrol(b"")
    finally:
        told.set()
        cloud.join()


def test_a_parent_ends_when_all_its_children_know_that_the_run_is_over(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    address = reserve_address()
    config = load_config(None, [f"cloud.address={address}"])
    monkeypatch.setattr(between_runs, "GOODBYE_POLL_S", 0.01)
    how = config, "cloud", 10 * LIMIT_S
    cloud = threading.Thread(target=between_runs.announce_run_over, args=how, daemon=True)
    cloud.start()
    east = LinkClient(address, "east", echo_app("east"), patience=LIMIT_S)
    assert Leaf(east, "east").join() is None and cloud.is_alive()
    with pytest.raises(RunAlreadyFinished):
        EnrolmentClient(address, "west", patience=LIMIT_S).enrol(b"")
    cloud.join(LIMIT_S)
    assert not cloud.is_alive()
