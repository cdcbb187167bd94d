"""Tunes FedAvg for a cell: short real runs give a round's time, and trials the rounds."""

from __future__ import annotations

import math
from functools import partial
from pathlib import Path
from statistics import fmean

import numpy as np

from benchmarks.common.stored_results import Result, load_or_measure
from benchmarks.time_to_score.clock import OtherWork, estimate_round_s
from benchmarks.time_to_score.conditions import (
    HEADLINE_CELL,
    TUNING_ACCURACY,
    TUNING_SEED,
    Cell,
)
from benchmarks.time_to_score.real_runs import RealRunner
from benchmarks.time_to_score.recipes import Recipe
from benchmarks.time_to_score.search import (
    FIRST_SETTINGS,
    Rank,
    SearchResult,
    Settings,
    descend,
    make_recipe,
)
from benchmarks.time_to_score.training import load_scorer, train_recipe

SHORT_RUN_ROUNDS = 4

FINALISTS = 4
FINALISTS_SEEDS = (TUNING_SEED, 10, 11)


class Tuner:
    """Searches settings on held-out samples. `out` keeps the trials and the short real runs.

    Only a short run that `out` does not have yet needs a `runner`.
    """

    def __init__(self, out: Path, runner: RealRunner | None = None) -> None:
        self._out = out
        self._runner = runner

    def measure_short_run(self, cell: Cell) -> Result:
        """Return the result of a few real rounds with the first settings."""

        def measure() -> Result:
            assert self._runner is not None
            recipe = _make_short_run_recipe(cell)
            return self._runner.run_on_time(recipe, cell, TUNING_SEED, SHORT_RUN_ROUNDS)

        return load_or_measure(self._out / "short" / f"{cell.name}.json", measure)

    def find_other_work(self) -> OtherWork:
        """Return a device's work beside its gradients, as a short run has measured it."""
        run = self.measure_short_run(HEADLINE_CELL)
        work = np.divide(run["other_work_s"], HEADLINE_CELL.usual_gradient_s) / SHORT_RUN_ROUNDS
        steps = _make_short_run_recipe(HEADLINE_CELL).local_steps
        per_step, per_round = np.polyfit(steps, work, 1)
        return OtherWork(float(per_round), float(per_step))

    def estimate_round_s(self, recipe: Recipe, cell: Cell) -> float:
        """Return the round of the cell's short run, changed for the recipe's settings."""
        other = self.find_other_work()
        # Devices build the initial model themselves, so the first round is shorter.
        measured_s = fmean(np.diff(self.measure_short_run(cell)["seconds"]))
        short_run_s = estimate_round_s(_make_short_run_recipe(cell), cell, other)
        return measured_s + estimate_round_s(recipe, cell, other) - short_run_s

    def find_best_recipe(self, cell: Cell) -> Recipe:
        """Return the recipe of `choose_settings`."""
        return make_recipe(self.choose_settings(cell), cell, self.find_other_work())

    def choose_settings(self, cell: Cell) -> Settings:
        """Return the finalist that is fastest in the mean of three seeds."""
        ranks = self.rank_finalists(cell)
        return min(ranks, key=ranks.__getitem__)

    def rank_finalists(self, cell: Cell) -> dict[Settings, Rank]:
        """Return the mean ranks of the search's best settings, one of which may have been lucky."""
        first_ranks = self.search_settings(cell).ranks
        mean_ranks = {}
        for settings in sorted(first_ranks, key=first_ranks.__getitem__)[:FINALISTS]:
            ranks = [self._rank_settings(settings, cell, seed) for seed in FINALISTS_SEEDS]
            seconds, misses = zip(*ranks, strict=True)
            mean_ranks[settings] = (fmean(seconds), fmean(misses))
        return mean_ranks

    def search_settings(self, cell: Cell) -> SearchResult:
        """Search the settings for a cell with one seed, beginning at those of a similar cell."""
        first = FIRST_SETTINGS
        if cell.link == "cable":  # a round costs little here, so its steps can be few
            first = first._replace(seconds=32, local_steps=12)
        elif cell != (similar := Cell(cell.fleet, HEADLINE_CELL.link)):
            first = self.search_settings(similar).best
        return descend(first, cell, partial(self._rank_settings, cell=cell, seed=TUNING_SEED))

    def _rank_settings(self, settings: Settings, cell: Cell, seed: int) -> Rank:
        recipe = make_recipe(settings, cell, self.find_other_work())
        file = self._out / "trials" / f"{recipe.name}-seed-{seed}.json"
        trial = load_or_measure(file, partial(measure_trial, recipe, seed))
        if trial["round"] is None:
            return math.inf, TUNING_ACCURACY - trial["best"]
        return trial["round"] * self.estimate_round_s(recipe, cell), 0.0


def _make_short_run_recipe(cell: Cell) -> Recipe:
    return make_recipe(FIRST_SETTINGS, cell, OtherWork())


def measure_trial(recipe: Recipe, seed: int) -> Result:
    """Train until `TUNING_ACCURACY` or the schedule's end.

    Returns:
        The `round` that has reached the accuracy, or None, and the `best` held-out score.
    """
    scores: dict[int, float] = {}

    def score_model(round_: int, weights: np.ndarray) -> bool:
        scores[round_] = load_scorer(seed, is_test=False).compute_accuracy(weights)
        return scores[round_] >= TUNING_ACCURACY

    train_recipe(recipe, seed, score_model)
    best = max(scores.values(), default=0.0)
    reached = max(scores) if best >= TUNING_ACCURACY else None
    return {"recipe": recipe.describe(), "round": reached, "best": best}
