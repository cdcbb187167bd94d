"""Tunes FedAvg for a cell: short real runs give a round's time, and trials the rounds."""

from __future__ import annotations

import math
from pathlib import Path
from statistics import fmean

import numpy as np

from benchmarks._stored_results import Result, load_or_measure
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
        """Return the recipe with the best settings of `search_settings`."""
        best = self.search_settings(cell).best
        return make_recipe(best, cell, self.find_other_work())

    def search_settings(self, cell: Cell) -> SearchResult:
        """Search the settings for a cell, beginning at those of a similar cell."""
        other = self.find_other_work()

        def rank(settings: Settings) -> Rank:
            recipe = make_recipe(settings, cell, other)
            file = self._out / "trials" / f"{recipe.name}.json"
            trial = load_or_measure(file, lambda: measure_trial(recipe))
            if trial["round"] is None:
                return math.inf, TUNING_ACCURACY - trial["best"]
            return trial["round"] * self.estimate_round_s(recipe, cell), 0.0

        first = FIRST_SETTINGS
        if cell.link == "cable":  # a round costs little here, so its steps can be few
            first = first._replace(seconds=32, local_steps=12)
        elif cell != (similar := Cell(cell.fleet, HEADLINE_CELL.link)):
            first = self.search_settings(similar).best
        return descend(first, cell, rank)


def _make_short_run_recipe(cell: Cell) -> Recipe:
    return make_recipe(FIRST_SETTINGS, cell, OtherWork())


def measure_trial(recipe: Recipe) -> Result:
    """Train until `TUNING_ACCURACY` or the schedule's end.

    Returns:
        The `round` that has reached the accuracy, or None, and the `best` held-out score.
    """
    scores: dict[int, float] = {}

    def score_model(round_: int, weights: np.ndarray) -> bool:
        scores[round_] = load_scorer(TUNING_SEED, is_test=False).compute_accuracy(weights)
        return scores[round_] >= TUNING_ACCURACY

    train_recipe(recipe, TUNING_SEED, score_model)
    best = max(scores.values(), default=0.0)
    reached = max(scores) if best >= TUNING_ACCURACY else None
    return {"recipe": recipe.describe(), "round": reached, "best": best}
