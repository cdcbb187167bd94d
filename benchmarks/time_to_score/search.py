"""The settings that FedAvg can have, and the walk to those with which it is soonest good."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from statistics import median
from typing import NamedTuple

from benchmarks.time_to_score.clock import OtherWork, estimate_round_s
from benchmarks.time_to_score.conditions import (
    DEVICES,
    EDGES,
    USUAL_BATCH,
    Cell,
    compute_gradient_s,
    fit_batch,
)
from benchmarks.time_to_score.recipes import FLOWER, Recipe

SCHEDULES_S = (8, 11, 16, 23, 32, 45, 64, 91, 128)
LOCAL_STEPS = (2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64, 96)
MOMENTA = (0.0, 0.3, 0.5, 0.7, 0.85)
BALANCES = ("work", "gradients", "batches")
SGD_LR_FACTORS = (50, 100)
"""The rates at which SGD is tried, as multiples of Adam's."""

SERVER_ADAM_LRS = (0.01, 0.03)
"""The rates at which Adam is first tried at the server."""

MAX_TRIALS = 45


class Settings(NamedTuple):
    """A point of the search, which `make_recipe` fits to a cell's devices.

    Attributes:
        lr, optimizer, momentum, server_lr: see `Recipe`.
        seconds: the duration of the schedule, by `estimate_round_s`.
        batch: the batch of the median device.
        local_steps: the gradients of the median device in a round.
        balance: how unequal devices are ready together. Their numbers of steps
            give them the same time for all their `work`, or for their `gradients` alone. With
            `batches`, the fast devices take larger batches instead of more steps.
    """

    lr: float
    seconds: int
    batch: int
    local_steps: int
    optimizer: str
    momentum: float
    balance: str = "work"
    server_lr: float = 0.0


FIRST_SETTINGS = Settings(0.4, 91, USUAL_BATCH, 32, "sgd", 0.5, "gradients")
"""The result of a longer search for the mixed devices, which saves each later one some trials."""


def _make_sgd_recipe(rounds: int, steps_at_edge: tuple[int, ...], momentum: float) -> Recipe:
    batch_sizes = (USUAL_BATCH,) * len(DEVICES)
    return Recipe(FLOWER, 0.4, rounds, batch_sizes, steps_at_edge * len(EDGES), "sgd", momentum)


FOUND_RECIPES = {
    ("equal", "Wi-Fi"): _make_sgd_recipe(20, (64, 64, 64, 64), 0.5),
    ("mixed", "Wi-Fi"): _make_sgd_recipe(20, (160, 64, 64, 20), 0.5),
    ("mixed", "cable"): _make_sgd_recipe(60, (22, 8, 8, 1), 0.7),
}
"""The winners of the search, by `Cell.tuning_group`."""

Rank = tuple[float, float]
"""The seconds until `TUNING_ACCURACY`, and by how much a run misses it. Lower is better."""


class SearchResult(NamedTuple):
    """The best settings, the rank of all that were tried, and the best's untried neighbours."""

    best: Settings
    ranks: dict[Settings, Rank]
    untried: list[Settings]


def make_recipe(settings: Settings, cell: Cell, other: OtherWork) -> Recipe:
    """Return the recipe with each device's batch and steps, and the rounds that fill the time."""
    fitted = [_fit_device(settings, cell, usual_s, other) for usual_s in cell.usual_gradient_s]
    recipe = Recipe(
        FLOWER,
        settings.lr,
        batch_sizes=tuple(batch for batch, _ in fitted),
        local_steps=tuple(steps for _, steps in fitted),
        optimizer=settings.optimizer,
        momentum=settings.momentum,
        server_lr=settings.server_lr,
    )
    rounds = round(settings.seconds / estimate_round_s(recipe, cell, other))
    return recipe._replace(rounds=max(1, rounds))


def _fit_device(
    settings: Settings, cell: Cell, usual_s: float, other: OtherWork
) -> tuple[int, int]:
    """Return the batch and the steps with which a device is ready when the median device is."""
    median_s = median(cell.usual_gradient_s)
    batch = settings.batch
    if settings.balance == "batches":
        batch = max(batch, fit_batch(usual_s, compute_gradient_s(median_s, batch)))
    if settings.balance == "gradients":
        other = OtherWork()
    round_s = other.compute_round_s(median_s, settings.batch, settings.local_steps)
    without_steps_s = other.compute_round_s(usual_s, batch, 0)
    step_s = other.compute_round_s(usual_s, batch, 1) - without_steps_s
    return batch, max(1, round((round_s - without_steps_s) / step_s))


def list_near_values[T](values: Sequence[T], value: T, distance: int = 1) -> list[T]:
    """Return the values that are at most `distance` places from one of them.

    >>> list_near_values((1, 2, 3, 4, 5), 2, distance=2)
    [1, 3, 4]
    """
    at = values.index(value)
    return [near for near in values[max(0, at - distance) : at + distance + 1] if near != value]


def list_neighbours(settings: Settings, cell: Cell) -> Iterator[list[Settings]]:
    """Yield, for one setting after the other, its nearest other values."""
    change = settings._replace
    if cell.fleet == "mixed":
        yield [change(balance=balance) for balance in BALANCES if balance != settings.balance]
    counts = list_near_values(LOCAL_STEPS, settings.local_steps, distance=2)
    yield [change(local_steps=count) for count in counts]
    yield [change(lr=settings.lr * 2), change(lr=settings.lr / 2)]
    yield [change(seconds=seconds) for seconds in list_near_values(SCHEDULES_S, settings.seconds)]
    yield [change(batch=batch) for batch in (settings.batch * 2, settings.batch // 2) if batch]
    yield [change(momentum=near) for near in list_near_values(MOMENTA, settings.momentum)]
    if settings.server_lr:
        yield [change(server_lr=settings.server_lr * factor) for factor in (2, 0.5, 0)]
    else:
        yield [change(server_lr=rate) for rate in SERVER_ADAM_LRS]
    if settings.optimizer == "adam":
        yield [change(optimizer="sgd", lr=settings.lr * factor) for factor in SGD_LR_FACTORS]
    else:
        yield [change(optimizer="adam", lr=settings.lr / factor) for factor in SGD_LR_FACTORS]


def descend(
    first: Settings, cell: Cell, rank: Callable[[Settings], Rank], max_trials: int = MAX_TRIALS
) -> SearchResult:
    """Change one setting at a time, until no neighbour is better or the trials are used up."""
    ranks = {first: rank(first)}
    best = first
    axis = 0
    while True:
        axes = [[near for near in row if near not in ranks] for row in list_neighbours(best, cell)]
        untried = [near for row in axes for near in row]
        if not untried or len(ranks) == max_trials:
            return SearchResult(best, ranks, untried)
        while not axes[axis]:
            axis = (axis + 1) % len(axes)
        candidate = axes[axis][0]
        ranks[candidate] = rank(candidate)
        best = min(best, candidate, key=ranks.__getitem__)
