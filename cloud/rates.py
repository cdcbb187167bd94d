"""Chooses each round's learning rate: the schedule, and the rules of `algorithm.adapt_lr`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Protocol, runtime_checkable

import numpy as np

from hierfl.algorithms.adaptive_rate import (
    MAX_COUNTED_LOSS,
    choose_first_rate,
    compute_shrink_factor,
)
from hierfl.algorithms.schedule import LearningRateSchedule
from hierfl.rounds.state import ParentState
from hierfl.units import format_count


@runtime_checkable
class GridWithRates(Protocol):
    """A grid of a replay, which has the learning rates of the recorded rounds."""

    rates: Mapping[int, float]


@dataclass(frozen=True)
class RoundRates:
    """Computes the rates from what the cloud's state holds, so that a restart gives the same ones.

    Attributes:
        schedule: the rates without a measurement, and the number of rounds.
        search_lr: the rate around which devices search; 0: `schedule` is not adapted.
        recorded: in a replay, the run's rates by round. Timing may have decided who measured.
        show: receives the line that tells the user the first rate.
    """

    schedule: LearningRateSchedule
    search_lr: float = 0.0
    recorded: Mapping[int, float] = field(default_factory=dict)
    show: Callable[[str], None] = lambda line: None

    def needs_measurement(self, state: ParentState) -> bool:
        """Return whether devices must measure their best steps before the state's round."""
        is_known = state.first_rate or state.round in self.recorded
        return bool(self.search_lr) and state.round == 1 and not is_known

    def set_first_rate(self, state: ParentState, best_steps: Sequence[float]) -> None:
        """Choose the first rate from the devices' best steps; without any, take the schedule's."""
        if best_steps:
            state.first_rate = choose_first_rate(self.search_lr, best_steps)
            source = f"measured by {format_count(len(best_steps), 'device')}"
        else:
            state.first_rate = self.schedule.lr
            source = "since no device could measure one"
        self.show(f"learning rate {state.first_rate:.3g}, {source}")

    def record_loss(self, state: ParentState, loss: float) -> None:
        """Add a round's training loss to those that decide the rates of later rounds."""
        state.loss_sum += min(loss, MAX_COUNTED_LOSS)

    def compute_rate(self, state: ParentState) -> np.float32:
        """Return the learning rate of the state's round."""
        if state.round in self.recorded:
            return np.float32(self.recorded[state.round])
        if not (self.search_lr and state.first_rate):
            return self.schedule.compute_rate(state.round)
        lr = state.first_rate
        if (last := state.last_result) is not None:
            lr *= compute_shrink_factor(last.loss, state.loss_sum, last.round)
        return replace(self.schedule, lr=lr).compute_rate(state.round)
