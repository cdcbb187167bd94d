"""Computes how long a round takes, by the rules of the real runs' devices and channel.

hierfl's own simulated time gives each device a link of its own, and has no Flower server.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from heapq import heappop, heappush
from typing import NamedTuple

from benchmarks._wires import CHUNK, SharedChannel
from benchmarks.time_to_score.conditions import (
    DEVICES_PER_EDGE,
    LINKS,
    Cell,
    Link,
    compute_gradient_s,
)
from benchmarks.time_to_score.recipes import FLOWER, Recipe, make_config
from hierfl.learning.training.setup import build_flat_model, load_task_and_facts
from hierfl.planning.plan import LinkPayloadSizes, make_plan

ENVELOPE_BYTES = 40
"""What a message has beside its payload."""

EXCHANGE_WORK_S = 0.013
"""The time of an exchange beside gradients and the link, as in short real runs on a 2 GHz Xeon."""

ROUND_WORK_S = 0.04
"""The same for the end of hierfl's round: reports, the average and checkpoints."""

LOCAL_STEP_WORK_S = 0.001
"""The same for a step of the optimizer."""


class Cost(NamedTuple):
    """A duration, and the IP bytes on one device's link, up and down."""

    seconds: float
    ip_bytes: float


def simulate_exchange(link: Link, down: int, work_s: Sequence[float], up: int) -> Cost:
    """Return the cost of sending `down` bytes to each device, which works and answers `up` bytes.

    >>> round(simulate_exchange(Link(1e12, 0.01), 100, [0.05, 0.2], 100).seconds, 3)
    0.21
    """
    channel = SharedChannel(link.rate_bps)
    one_way_s = link.round_trip_s / 2
    # Each entry asks for a turn: when, for which device, whether for its answer, and what is left.
    turns = [(0.0, device, False, down + ENVELOPE_BYTES) for device in range(len(work_s))]
    end = 0.0
    while turns:
        now, device, is_answer, left = heappop(turns)
        sent_at = channel.transmit(min(left, CHUNK), now)
        if left > CHUNK:
            heappush(turns, (sent_at, device, is_answer, left - CHUNK))
        elif is_answer:
            end = sent_at + one_way_s
        else:
            ready_at = sent_at + one_way_s + work_s[device]
            heappush(turns, (ready_at, device, True, up + ENVELOPE_BYTES))
    return Cost(end, sum(size for _, size in channel.transmissions) / len(work_s))


@cache
def find_payload_sizes(algorithm: str) -> LinkPayloadSizes:
    """Return the bytes of an algorithm's messages."""
    config = make_config(Recipe(algorithm), "iid", 0)
    model = build_flat_model(config, *load_task_and_facts(config))
    return make_plan(config, model.layout, model.buffer_layout.d).sizes


def simulate_rounds(recipe: Recipe, cell: Cell, rounds: int) -> Cost:
    """Return the cost of a run's first `rounds` rounds."""
    work_s = recipe.edge_steps * (EXCHANGE_WORK_S + min(recipe.local_steps) * LOCAL_STEP_WORK_S)
    if recipe.algorithm != FLOWER:
        work_s += ROUND_WORK_S
    first = simulate_ideal_round(recipe, cell, is_first=True)
    later = simulate_ideal_round(recipe, cell)
    return Cost(
        first.seconds + (rounds - 1) * later.seconds + rounds * work_s,
        first.ip_bytes + (rounds - 1) * later.ip_bytes,
    )


def count_rounds_until(recipe: Recipe, cell: Cell, seconds: float) -> int:
    """Return the first round that ends after `seconds`, or else the recipe's last round."""
    for round_ in range(1, recipe.rounds):
        if simulate_rounds(recipe, cell, round_).seconds > seconds:
            return round_
    return recipe.rounds


@cache
def simulate_ideal_round(recipe: Recipe, cell: Cell, is_first: bool = False) -> Cost:
    """Return the slower edge's cost of a round, if only gradients and links take time."""
    sizes = find_payload_sizes(recipe.algorithm)
    if is_first:  # devices build the initial model themselves
        sizes = replace(sizes, downlink=0)
    devices = zip(cell.usual_gradient_s, recipe.batches, recipe.local_steps, strict=True)
    work_s = [steps * compute_gradient_s(usual_s, batch) for usual_s, batch, steps in devices]
    return max(
        _simulate_edge(recipe, LINKS[cell.link], sizes, work_s[first : first + DEVICES_PER_EDGE])
        for first in range(0, len(work_s), DEVICES_PER_EDGE)
    )


def _simulate_edge(
    recipe: Recipe, link: Link, sizes: LinkPayloadSizes, work_s: Sequence[float]
) -> Cost:
    if recipe.algorithm == FLOWER:
        exchanges = [simulate_exchange(link, sizes.downlink, work_s, sizes.ballot)]
    else:  # all devices acknowledge the round's model before its first step
        exchanges = [
            simulate_exchange(link, sizes.downlink, [0.0] * len(work_s), 0),
            simulate_exchange(link, 0, work_s, sizes.ballot + sizes.scales),
        ]
        later_step = simulate_exchange(link, sizes.decision, work_s, sizes.ballot)
        exchanges += [later_step] * (recipe.edge_steps - 1)
    seconds = sum(exchange.seconds for exchange in exchanges)
    return Cost(seconds, sum(exchange.ip_bytes for exchange in exchanges))
