"""The rendezvous: registered children get the federation's configuration, all others do not."""

from __future__ import annotations

from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from hierfl.errors import LinkError, PeerRefused, RunFailed
from hierfl.link import link_pb2 as pb
from hierfl.link.link_grid import LinkGrid
from hierfl.link.rendezvous import RendezvousServer, register_at_parent
from tests.link.trees import LIMIT_S

TOKEN = "6f" * 16


def entry(name: str, token: str = TOKEN, subtree: str = "") -> pb.Entry:
    return pb.Entry(name=name, token=token, subtree=subtree)


def entering(
    pool: ThreadPoolExecutor, rendezvous: RendezvousServer, *entries: pb.Entry
) -> list[Future[pb.Place]]:
    return [
        pool.submit(register_at_parent, rendezvous.address, entry, LIMIT_S) for entry in entries
    ]


def test_all_get_the_configuration_when_all_have_registered(pool: ThreadPoolExecutor) -> None:
    with RendezvousServer("127.0.0.1:0", TOKEN, 2) as rendezvous:
        waiting = entering(pool, rendezvous, entry("west"), entry("east", TOKEN, "{}"))
        found = rendezvous.wait_for_entries(lambda: 2, LIMIT_S)
        assert found is not None
        assert [(registration.name, registration.subtree) for registration in found] == [
            ("east", "{}"),
            ("west", ""),
        ]
        assert not any(future.done() for future in waiting)
        rendezvous.publish_config("seed: 7")
        places = [future.result(LIMIT_S) for future in waiting]
        assert [(place.name, place.config) for place in places] == [
            ("west", "seed: 7"),
            ("east", "seed: 7"),
        ]


def test_a_late_child_is_not_waited_for(pool: ThreadPoolExecutor) -> None:
    with RendezvousServer("127.0.0.1:0", TOKEN, 2) as rendezvous:
        (waiting,) = entering(pool, rendezvous, entry("east"))
        assert rendezvous.wait_for_entries(lambda: 1, LIMIT_S) is not None
        assert rendezvous.wait_for_entries(lambda: 2, 0.1) is None
        assert rendezvous.get_registered_names() == ["east"]
        rendezvous.publish_config("")
        waiting.result(LIMIT_S)


def test_there_may_be_more_children_than_expected(pool: ThreadPoolExecutor) -> None:
    """Others can attach to a SuperLink while the first ones register."""
    entries = [entry(f"device-{number}") for number in range(20)]
    with RendezvousServer("127.0.0.1:0", TOKEN, 1) as rendezvous:
        entering(pool, rendezvous, *entries)
        found = rendezvous.wait_for_entries(lambda: 20, LIMIT_S)
        rendezvous.publish_config("")
    assert found is not None and len(found) == 20


@pytest.mark.parametrize(
    ("who", "words"),
    [
        (entry("east", "6e" * 16), "does not have the token of this run"),
        (entry("east", ""), "does not have the token of this run"),
        (entry("east", "\u00fc"), "does not have the token of this run"),
        (entry(""), "it has no name"),
    ],
)
def test_strangers_are_refused(who: pb.Entry, words: str) -> None:
    with RendezvousServer("127.0.0.1:0", TOKEN, 1) as rendezvous:
        with pytest.raises(PeerRefused, match=words):
            register_at_parent(rendezvous.address, who, LIMIT_S)
        assert rendezvous.get_registered_names() == []


def test_a_second_node_of_a_name_is_refused_and_the_first_one_waits_on(
    pool: ThreadPoolExecutor,
) -> None:
    with RendezvousServer("127.0.0.1:0", TOKEN, 2) as rendezvous:
        (first,) = entering(pool, rendezvous, entry("east"))
        assert rendezvous.wait_for_entries(lambda: 1, LIMIT_S) is not None
        with pytest.raises(PeerRefused, match="there are two nodes with the name east"):
            register_at_parent(rendezvous.address, entry("east"), LIMIT_S)
        rendezvous.publish_config("yes")
        assert first.result(LIMIT_S).config == "yes"


def test_an_error_of_the_check_ends_the_wait() -> None:
    def check() -> int:
        raise RunFailed("west has failed")

    with (
        RendezvousServer("127.0.0.1:0", TOKEN, 1) as rendezvous,
        pytest.raises(RunFailed, match="west has failed"),
    ):
        rendezvous.wait_for_entries(check, LIMIT_S)


def test_the_error_names_an_address_without_a_server() -> None:
    with RendezvousServer("127.0.0.1:0", TOKEN, 1) as rendezvous:
        address = rendezvous.address
    with pytest.raises(LinkError, match=f"east cannot join its parent at {address}") as caught:
        register_at_parent(address, entry("east"), 1.0)
    assert "link-address" in str(caught.value.hint)
    with LinkGrid(address, ["a"], token=TOKEN) as grid:  # the link opens in its place
        assert grid.open() == address
