"""The bare strategy in a checkpoint of 0.8.0 becomes a whole state, or is refused."""

from __future__ import annotations

import io
import threading

import cloudpickle
import pytest
from flwr.serverapp.strategy import FedAvg

from hierfl.cloud.flower_strategy.state import StrategyState
from hierfl.errors import ConfigError


class Holder(FedAvg):
    def __init__(self, **attributes):
        super().__init__()
        vars(self).update(attributes)


def pickle_as_released(strategy):
    class FormerPickler(cloudpickle.Pickler):
        def persistent_id(self, value):
            return "Holder.lock" if value is strategy.lock else None

    file = io.BytesIO()
    FormerPickler(file).dump(strategy)
    return file.getvalue()


def test_a_released_state_is_read_unless_it_has_lost_none():
    new = Holder(lock=threading.Lock())
    stored = pickle_as_released(Holder(lock=threading.Lock(), rule=lambda x: abs(x) + 1))
    restored = StrategyState.from_bytes(stored, new).strategy
    assert (restored.lock, restored.rule(-2)) == (new.lock, 3)
    with pytest.raises(ConfigError, match="lock from None"):
        StrategyState.from_bytes(pickle_as_released(Holder(lock=None, best=None)), new)


def test_a_released_state_may_refer_to_a_part_twice():
    used, new = (Holder(lock=lock, locks=[lock]) for lock in (threading.Lock(), threading.Lock()))
    assert StrategyState.from_bytes(pickle_as_released(used), new).strategy.locks == [new.lock]
