"""An edge that waits for a run at its parent, and children that return to a restarted edge."""

import logging
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue

import pytest
from flwr.clientapp import ClientApp

from hierfl.errors import LinkError, ParentFailed, ParentUnreachable, RunFailed
from hierfl.flower.link.voting_client import LinkClient
from hierfl.flower.scripts.open_grid import OpenGrid
from hierfl.flower.scripts.waiting import hold_waiting_edges, wait_for_server_run
from tests.support.machines.ports import reserve_address
from tests.support.waiting.events import LIMIT_S, wait_until


@pytest.fixture
def pool():
    with ThreadPoolExecutor() as pool:
        yield pool


@pytest.fixture
def link(pool):
    with OpenGrid("127.0.0.1:0", 4).link as link:
        link.release_children("the edge waits for its server")
        yield link


def wait_as_site(address, patience=LIMIT_S):
    site = OpenGrid("127.0.0.1:0", 1)
    return wait_for_server_run(site.link, address, None, patience, is_top=False)


def make_returning_client(address, **options):
    client = LinkClient(address, "client-1", ClientApp(), patience=10, **options)
    client.run_id = "earlier"
    return client


def test_a_site_waits_until_its_parent_has_a_run(link, pool, caplog):
    caplog.set_level(logging.INFO, "hierfl")
    hold_waiting_edges(link)
    waiting = pool.submit(wait_as_site, link.open())
    wait_until(lambda: "for the next run" in caplog.text)
    assert not waiting.done()
    link.admit_children()
    assert not waiting.result(LIMIT_S).is_unchanged
    assert "refused" not in caplog.text


@pytest.mark.medium
def test_a_site_that_does_not_stay_gives_up(link):
    hold_waiting_edges(link)
    with pytest.raises(ParentUnreachable, match="no run has begun"):
        wait_as_site(link.open(), patience=0.5)


def test_a_child_goes_on_with_its_run_at_a_restarted_edge(link, pool):
    welcomes = SimpleQueue()
    client = make_returning_client(link.open(), on_welcome=welcomes.put)
    link.continue_earlier_run()
    link.admit_children()
    pool.submit(client.serve)
    assert welcomes.get(timeout=LIMIT_S).run == "earlier"


def test_a_child_whose_server_has_gone_is_not_taken_into_the_next_run(link):
    address = link.open()
    with pytest.raises(LinkError, match="there is no server"):
        wait_for_server_run(link, reserve_address(), None, 0.0, is_top=True)
    with pytest.raises(ParentFailed, match="is gone"):
        make_returning_client(address).serve()
    link.continue_earlier_run()
    link.admit_children()
    with pytest.raises(RunFailed, match="another run"):
        make_returning_client(address).serve()
