"""Flower is patched only for Flower code, and only once."""

from inspect import unwrap

import pytest
from flwr.serverapp.strategy import FedAvg, Strategy

from hierfl.flower.link.flower_patches import intercept_strategy_start
from hierfl.link.link_grid import LinkGrid
from hierfl.link.memory_grid import MemoryGrid


@pytest.fixture
def flower_start(monkeypatch):
    monkeypatch.setattr(Strategy, "start", unwrap(Strategy.start))
    return Strategy.start


@pytest.mark.parametrize("model", ["", "fingerprint"])
def test_the_grids_of_a_federation_that_votes_leave_flower_alone(flower_start, model):
    MemoryGrid({})
    with LinkGrid("127.0.0.1:0", ["east"]) as grid:
        grid.start_listening(model=model)
    assert Strategy.start is flower_start


@pytest.mark.parametrize("model", ["", "fingerprint"])
def test_a_users_grid_and_a_server_app_share_one_wrapper(flower_start, model):
    with LinkGrid("127.0.0.1:0", ["node"]) as grid:
        grid.open(model=model)
    patched = Strategy.start
    assert patched is not flower_start
    strategy = FedAvg()
    with intercept_strategy_start(lambda method, instance, grid: (method.__self__, grid)):
        assert Strategy.start is patched
        assert strategy.start("grid") == (strategy, "grid")
    with pytest.raises(TypeError, match="initial_arrays"):
        strategy.start("grid")
