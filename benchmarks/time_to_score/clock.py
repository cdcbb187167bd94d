"""Estimates FedAvg's rounds for the search. All published times come from real runs."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from heapq import heappop, heappush
from typing import NamedTuple

from benchmarks.common.wires import CHUNK
from benchmarks.time_to_score.channel import SharedChannel
from benchmarks.time_to_score.conditions import (
    FLEETS,
    LINKS,
    TUNING_SEED,
    Cell,
    Link,
    compute_gradient_s,
)
from benchmarks.time_to_score.recipes import MUON, Recipe, make_config
from hierfl.learning.training.setup import build_flat_model, load_task_and_facts


class OtherWork(NamedTuple):
    """A device's work beside its gradients, in gradients of the usual batch."""

    per_round: float = 0.0
    per_step: float = 0.0

    def compute_round_s(self, usual_s: float, batch: int, steps: int) -> float:
        """Return the seconds that a device works in a round.

        >>> round(OtherWork(3, 0.1).compute_round_s(0.05, 32, 10), 3)
        0.7
        """
        step_s = compute_gradient_s(usual_s, batch) + self.per_step * usual_s
        return self.per_round * usual_s + steps * step_s


def simulate_exchange(link: Link, size: int, work_s: Sequence[float]) -> float:
    """Return the seconds in which each device gets `size` bytes, works, and sends as many back.

    >>> round(simulate_exchange(Link(1e12, 0.01), 100, [0.05, 0.2]), 3)
    0.21
    """
    channel = SharedChannel(link.rate_bps)
    one_way_s = link.round_trip_s / 2
    # Each entry asks for a turn: when, for which device, whether for its answer, and what is left.
    turns = [(0.0, device, False, size) for device in range(len(work_s))]
    end = 0.0
    while turns:
        now, device, is_answer, left = heappop(turns)
        sent_at = channel.transmit(min(left, CHUNK), now)
        if left > CHUNK:
            heappush(turns, (sent_at, device, is_answer, left - CHUNK))
        elif is_answer:
            end = sent_at + one_way_s
        else:
            heappush(turns, (sent_at + one_way_s + work_s[device], device, True, size))
    return end


@cache
def count_model_bytes() -> int:
    """Return the bytes of the model in float32."""
    config = make_config(Recipe(MUON), TUNING_SEED)
    return build_flat_model(config, *load_task_and_facts(config)).weights.nbytes


def estimate_round_s(recipe: Recipe, cell: Cell, other: OtherWork) -> float:
    """Return that part of a round's seconds which depends on the settings.

    The search adds the rest, such as jitter and the parent's work, from a short real run.
    """
    fleet = FLEETS[cell.fleet]  # both edges have the same fleet
    work_s = map(other.compute_round_s, fleet, recipe.batch_sizes, recipe.local_steps)
    return simulate_exchange(LINKS[cell.link], count_model_bytes(), [*work_s])
