"""A strategy's grid lists the edges, and ends a wait for further ones."""

from types import SimpleNamespace

import pytest

from hierfl.cloud.flower_strategy import node_list
from hierfl.cloud.flower_strategy.node_list import MAX_POLLING_S, MAX_POLLS, NodeList
from hierfl.errors import ConfigError


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(node_list, "time", clock)
    return clock


def test_a_strategy_may_change_the_list_that_it_gets():
    grid = NodeList(iter([1, 2]))
    grid.get_node_ids().clear()
    assert grid.get_node_ids() == [1, 2]


def test_many_questions_at_once_are_answered_even_after_a_long_computation(clock):
    grid = NodeList([1, 2])
    clock.now += 2 * MAX_POLLING_S
    assert all(grid.get_node_ids() == [1, 2] for _ in range(3 * MAX_POLLS))


def test_asking_often_and_for_long_is_an_error(clock):
    grid = NodeList([1, 2])
    for _ in range(MAX_POLLS):
        assert grid.get_node_ids() == [1, 2]
        clock.now += MAX_POLLING_S
    with pytest.raises(ConfigError, match="more nodes than the cloud's 2"):
        grid.get_node_ids()


def test_sending_is_refused_with_a_remedy():
    with pytest.raises(AttributeError, match=r"no send_and_receive.*--vote"):
        NodeList([1]).send_and_receive([])
