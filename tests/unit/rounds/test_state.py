"""The cloud's state at a round's start: what is packed is what comes back, all of it."""

from __future__ import annotations

from collections import Counter
from dataclasses import MISSING, fields
from pathlib import Path

import numpy as np

from hierfl.algorithms import BUILT_IN_ALGORITHMS
from hierfl.algorithms.base import Settings
from hierfl.checkpoint.store import RunCheckpoints
from hierfl.link.traffic import FaultCounts
from hierfl.protocol.placement import DevicePlacement
from hierfl.protocol.turnout import DeviceTurnout, TurnoutTotals
from hierfl.rounds.state import ParentState, RoundResult
from hierfl.telemetry.tier_traffic import TierTraffic
from tests.federation.toy import LAYOUT


def list_fields_at_default(instance: ParentState | RoundResult) -> list[str]:
    """Return the fields that would come back equal even if a checkpoint omitted them."""
    names = []
    for spec in fields(instance):
        default = spec.default if spec.default_factory is MISSING else spec.default_factory()
        if default is not MISSING and np.array_equal(getattr(instance, spec.name), default):
            names.append(spec.name)
    return names


def test_a_state_comes_back_from_its_checkpoint(tmp_path: Path) -> None:
    algorithm, draw = BUILT_IN_ALGORITHMS["ef-lion"](LAYOUT, Settings()), np.random.default_rng(0)

    def vector(size: int = LAYOUT.d) -> np.ndarray:
        return draw.standard_normal(size).astype(np.float32)

    traffic, faults = TierTraffic.from_list([1, 2, 3, 4, 5, 6]), FaultCounts(late=2)
    result = RoundResult(
        4,
        0.1,
        0.5,
        {"east": 3},
        {"east": 1.0},
        640,
        traffic,
        steps={"east": 7},
        away={"west-0": "east"},
        absent=["west"],
        quantities={"norm": 0.25},
        strategy_metrics={"scores": [0.5, None]},
        openers=["east"],
    )
    state = ParentState.from_initial_model(algorithm, vector(), vector(3))
    for array in (state.residual, *state.algorithm.values()):
        array[:] = vector()
    state.change, state.edges, state.opening = b"change", b"edges", b"opening"
    state.last_result, state.round = result, 5
    state.strategy_state = b"strategy"
    state.sends_model = True
    state.first_rate, state.loss_sum = 0.002, 3.1
    state.placement = DevicePlacement(serial=9, away={"west-0": "east"})
    state.placement_serial = 9
    state.missed_rounds = Counter(west=2)
    state.turnout = TurnoutTotals(4, {"east-0": DeviceTurnout(30, 2.5, 1.0)})
    state.device_samples = {"east-0": 120}
    state.traffic_below = {"east": TierTraffic.from_list([6, 5, 4, 3, 2, 1])}
    state.faults_below = {"east": FaultCounts(late=1)}
    # A new field needs a value above. These two are arguments of `to_checkpoint` instead.
    assert list_fields_at_default(state) == ["traffic", "faults"]
    assert list_fields_at_default(result) == []
    checkpoints = RunCheckpoints(tmp_path, "cloud")
    checkpoints.write(state.to_checkpoint("run", traffic, faults))
    kept = checkpoints.read_last()
    assert kept is not None and (kept.run, kept.round) == ("run", 5)
    again = ParentState.from_checkpoint(kept, algorithm)
    for spec in fields(ParentState):
        here, there = getattr(state, spec.name), getattr(again, spec.name)
        match spec.name:
            case "traffic":
                assert there == traffic
            case "faults":
                assert there == faults
            case "algorithm":
                assert here.keys() == there.keys()
                assert all(here[name].tobytes() == there[name].tobytes() for name in here)
            case _ if isinstance(here, np.ndarray):
                assert here.tobytes() == there.tobytes() and there.flags.writeable
            case _:
                assert here == there
