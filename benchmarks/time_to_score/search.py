"""The search for the settings with which a method is soonest good on the held-out samples."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import median
from typing import NamedTuple

import numpy as np

from benchmarks._stored_results import Result, load_or_measure
from benchmarks.time_to_score.clock import count_rounds_until, simulate_ideal_round, simulate_rounds
from benchmarks.time_to_score.conditions import (
    TIME_LIMIT_S,
    TUNING_ACCURACY,
    TUNING_SEED,
    USUAL_BATCH,
    Cell,
    compute_gradient_s,
    fit_batch,
)
from benchmarks.time_to_score.recipes import FLOWER, Recipe
from benchmarks.time_to_score.training import load_scorer, train_recipe
from hierfl.errors import RunFailed

SCHEDULE_FACTOR = math.sqrt(2)
MOMENTA = (0.0, 0.3, 0.5, 0.7, 0.85)
SGD_LR_FACTORS = (50, 100)
"""The rates at which SGD is tried, as multiples of Adam's."""

GRADIENTS_PER_ROUND = 15
MAX_SCORED_ROUNDS = 48


class Settings(NamedTuple):
    """A point of the search, which `make_recipe` fits to a cell's devices.

    Attributes:
        algorithm, lr, optimizer, momentum: see `Recipe`.
        seconds: the duration of the schedule, by `simulate_ideal_round`.
        batch: the batch of the slowest device.
        local_steps: the gradients of the median device for an exchange.
        balance: what unequal devices adjust to be ready together: their `batches` or their `steps`.
            With `both`, the slow ones take fewer steps and the fast ones larger batches.
    """

    algorithm: str
    lr: float
    seconds: float
    batch: int = USUAL_BATCH
    local_steps: int = 1
    optimizer: str = ""
    momentum: float = 0.0
    balance: str = "batches"


FIRST_SETTINGS = {
    FLOWER: Settings(FLOWER, 0.004, 64, 32, 24, "adam", 0.5),
    "hier-fedavg": Settings("hier-fedavg", 0.004, 64, 32, 24, "adam", 0.5),
    "ef-fedavg": Settings("ef-fedavg", 0.004, 45, 32, 6, "adam", 0.5),
    "ef-lion": Settings("ef-lion", 0.0015, 45),
    "hier-signsgd": Settings("hier-signsgd", 0.001, 64, 64),
}

FIRST_CELL = Cell("dir", "equal")
"""The searches of other cells begin at the result of an earlier one, and so get fewer trials."""

Rank = tuple[float, float]
"""The seconds until `TUNING_ACCURACY`, and by how much a run misses it. Lower is better."""


class SearchResult(NamedTuple):
    """The best settings, the rank of all that were tried, and the best's untried neighbours."""

    best: Settings
    ranks: dict[Settings, Rank]
    untried: list[Settings]


def make_recipe(settings: Settings, cell: Cell) -> Recipe:
    """Return the recipe with each device's batch and steps, and the rounds that fill the time."""
    speeds = cell.usual_gradient_s
    pace = max(speeds) if settings.balance == "batches" else median(speeds)
    step_s = compute_gradient_s(pace, settings.batch)
    batches = [settings.batch] * len(speeds)
    if settings.balance != "steps":
        batches = [max(settings.batch, fit_batch(speed, step_s)) for speed in speeds]
    local_steps = [settings.local_steps] * len(speeds)
    if settings.balance != "batches":
        shares = (step_s / own_s for own_s in map(compute_gradient_s, speeds, batches))
        local_steps = [max(1, round(settings.local_steps * share)) for share in shares]
    recipe = Recipe(
        settings.algorithm,
        settings.lr,
        edge_steps=max(1, GRADIENTS_PER_ROUND // settings.local_steps),
        batches=tuple(batches),
        local_steps=tuple(local_steps),
        optimizer=settings.optimizer,
        momentum=settings.momentum,
    )
    timed = recipe
    if recipe.is_fedavg:  # both kinds get the same rounds, so that they can share their trials
        recipe = recipe._replace(edge_steps=1)
        timed = recipe._replace(algorithm=FLOWER)
    rounds = round(settings.seconds / simulate_ideal_round(timed, cell).seconds)
    return recipe._replace(rounds=max(1, rounds))


def list_neighbours(settings: Settings, cell: Cell) -> Iterator[list[Settings]]:
    """Yield, for one setting after the other, its nearest other values."""
    change = settings._replace
    if settings.algorithm == FLOWER and cell.fleet == "mixed":
        others = {"steps", "both"} - {settings.balance}  # `hier-fedavg` has tried `batches`
        yield [change(balance=balance) for balance in sorted(others)]
    steps = (settings.local_steps // 2, settings.local_steps * 2) if settings.optimizer else ()
    other_steps = [change(local_steps=count) for count in steps if count]
    if cell.link != FIRST_CELL.link:  # the link matters most for these, and there are few trials
        yield other_steps
    yield [change(lr=settings.lr * 2), change(lr=settings.lr / 2)]
    factors = (1 / SCHEDULE_FACTOR, SCHEDULE_FACTOR)
    yield [change(seconds=scale_schedule(settings.seconds, factor)) for factor in factors]
    if cell.link == FIRST_CELL.link:
        yield other_steps
    yield [change(batch=batch) for batch in (settings.batch * 2, settings.batch // 2) if batch]
    if settings.optimizer:
        at = MOMENTA.index(settings.momentum)
        yield [
            change(momentum=MOMENTA[near]) for near in (at + 1, at - 1) if 0 <= near < len(MOMENTA)
        ]
    if settings.optimizer == "adam":
        yield [change(optimizer="sgd", lr=settings.lr * factor) for factor in SGD_LR_FACTORS]
    elif settings.optimizer == "sgd":
        yield [change(optimizer="adam", lr=settings.lr / factor) for factor in SGD_LR_FACTORS]


def scale_schedule(seconds: float, factor: float) -> float:
    """Return the power of `SCHEDULE_FACTOR`, in whole seconds, that is nearest to the product.

    >>> scale_schedule(45, SCHEDULE_FACTOR), scale_schedule(64, 1 / SCHEDULE_FACTOR)
    (64, 45)
    """
    return round(SCHEDULE_FACTOR ** round(math.log(seconds * factor, SCHEDULE_FACTOR)))


def descend(
    first: Settings, cell: Cell, rank: Callable[[Settings, float], Rank], max_trials: int
) -> SearchResult:
    """Change one setting at a time, until no neighbour is better or the trials are used up.

    `rank` also gets the seconds of the best trial so far, after which a trial cannot win. A first
    schedule that is too short for the target is lengthened, in trials that do not count.
    """
    ranks = {first: rank(first, math.inf)}
    longest = first
    while ranks[longest][0] == math.inf and longest.seconds < TIME_LIMIT_S:
        longest = longest._replace(seconds=scale_schedule(longest.seconds, SCHEDULE_FACTOR))
        ranks[longest] = rank(longest, math.inf)
        max_trials += 1
    best = min(ranks, key=ranks.__getitem__)
    axis = 0
    while True:
        axes = [[near for near in row if near not in ranks] for row in list_neighbours(best, cell)]
        untried = [near for row in axes for near in row]
        if not untried or len(ranks) == max_trials:
            return SearchResult(best, ranks, untried)
        while not axes[axis]:
            axis = (axis + 1) % len(axes)
        candidate = axes[axis][0]
        ranks[candidate] = rank(candidate, ranks[best][0])
        best = min(best, candidate, key=ranks.__getitem__)


def list_scored_rounds(recipe: Recipe) -> list[int]:
    """Return all rounds of FedAvg; of other methods, if their rounds are many, an even selection.

    >>> [list_scored_rounds(Recipe(name, rounds=60))[:3] for name in (FLOWER, "ef-lion")]
    [[1, 2, 3], [2, 4, 6]]
    """
    rounds = recipe.rounds
    if recipe.is_fedavg:
        return [*range(1, rounds + 1)]
    return sorted(range(rounds, 0, -math.ceil(rounds / MAX_SCORED_ROUNDS)))


def measure_trial(recipe: Recipe, split: str, last_round: int) -> Result:
    """Train until `TUNING_ACCURACY` or `last_round`.

    Returns:
        The `round` that has reached the accuracy, or None, and the `best` held-out score.
    """
    scored = list_scored_rounds(recipe)
    scores: dict[int, float] = {}

    def score_model(round_: int, weights: np.ndarray) -> bool:
        if round_ in scored:
            scores[round_] = load_scorer(TUNING_SEED, is_test=False).compute_accuracy(weights)
        return scores.get(round_, 0) >= TUNING_ACCURACY or round_ >= last_round

    try:
        train_recipe(recipe, split, TUNING_SEED, score_model)
    except RunFailed as error:  # at too high a rate, no gradient is finite
        print(f"{recipe.describe()}: {error}")
    best = max(scores.values(), default=0.0)
    reached = max(scores) if best >= TUNING_ACCURACY else None
    return {"recipe": recipe.describe(), "round": reached, "best": best}


def tune(algorithm: str, cell: Cell, out: Path) -> SearchResult:
    """Search an algorithm's settings for a cell in simulated time; `out` keeps the trials."""

    def rank(settings: Settings, best_s: float) -> Rank:
        recipe = make_recipe(settings, cell)
        timed = recipe._replace(algorithm=FLOWER) if recipe.is_fedavg else recipe
        last_round = count_rounds_until(timed, cell, best_s)
        file = out / "trials" / cell.split / f"{recipe.name}-until-{last_round}.json"
        trial = load_or_measure(file, lambda: measure_trial(recipe, cell.split, last_round))
        if trial["round"] is None:
            return math.inf, TUNING_ACCURACY - trial["best"]
        return simulate_rounds(timed, cell, trial["round"]).seconds, 0.0

    first = FIRST_SETTINGS[algorithm]
    if cell != FIRST_CELL:
        first = _guess_first_settings(algorithm, cell, out)
    return descend(first, cell, rank, count_trials(algorithm, cell))


def count_trials(algorithm: str, cell: Cell) -> int:
    """Return the most trials of a search. FedAvg, which has the most settings, gets the most."""
    if cell.link != FIRST_CELL.link:
        return 5 if cell.link == "cable" else 3
    # With equal devices, `hier-fedavg` repeats Flower's search, and so needs no training.
    is_flower = algorithm == FLOWER or (algorithm == "hier-fedavg" and cell.fleet == "equal")
    if cell.split != FIRST_CELL.split:
        return 6 if is_flower else 3
    if is_flower:
        return 32
    return 8 if cell == FIRST_CELL else 4


def _guess_first_settings(algorithm: str, cell: Cell, out: Path) -> Settings:
    """Return the best settings of a similar cell, changed for what differs in this one."""
    steps_factor = 1.0
    if cell.link != "wifi":
        best = tune(algorithm, cell._replace(link="wifi"), out).best
        time_factor, steps_factor = (
            (1 / 2, 1 / 4) if cell.link == "cable" else (2 * SCHEDULE_FACTOR, 4)
        )
    elif cell.split != FIRST_CELL.split:
        best = tune(algorithm, cell._replace(split=FIRST_CELL.split), out).best
        time_factor = 1 / SCHEDULE_FACTOR if cell.fleet == "equal" else 1 / 2
    else:
        best = tune(algorithm, FIRST_CELL, out).best
        time_factor = SCHEDULE_FACTOR
        if algorithm == FLOWER:
            best = best._replace(balance="both")
        else:
            best = best._replace(batch=best.batch // 4)
            steps_factor = 1 / 2
    steps = max(1, round(best.local_steps * steps_factor)) if best.optimizer else 1
    return best._replace(seconds=scale_schedule(best.seconds, time_factor), local_steps=steps)
