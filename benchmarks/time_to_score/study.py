"""Which methods run in which cells, and the measurements that a folder keeps of them."""

from __future__ import annotations

import math
from enum import Enum
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.common.stored_results import Result, load_or_measure
from benchmarks.time_to_score.conditions import HEADLINE_CELL, LATE_QUORUM, TARGET_ACCURACY, Cell
from benchmarks.time_to_score.curves import Curve
from benchmarks.time_to_score.real_runs import RealRunner
from benchmarks.time_to_score.recipes import MUON, Recipe
from benchmarks.time_to_score.search import FOUND_RECIPES
from benchmarks.time_to_score.training import load_scorer, train_recipe
from benchmarks.time_to_score.tuning import Tuner
from hierfl.errors import RunFailed

LATE_ROUNDS = 12
"""The rounds with late ballots, outside the chart. A run that is not good by then is a miss."""

CHART_ROUNDS = 6
"""The rounds that the chart's runs of FedAvg have after the one that reaches the target."""


class Method(Enum):
    """What is trained; the value is its heading in tables and charts."""

    FEDAVG = "Flower's FedAvg, tuned"
    WAITING = "ef-muon, waits for all"
    LATE = "ef-muon, late ballots"


METHODS_BY_CELL = {
    HEADLINE_CELL: (Method.FEDAVG, Method.WAITING, Method.LATE),
    HEADLINE_CELL._replace(fleet="equal"): (Method.FEDAVG, Method.WAITING),
    HEADLINE_CELL._replace(link="stalling"): (Method.FEDAVG, Method.LATE),
    HEADLINE_CELL._replace(parent="pi"): (Method.FEDAVG, Method.LATE),
    HEADLINE_CELL._replace(link="cable"): (Method.FEDAVG, Method.LATE),
}
"""The headline's cell, and those that differ from it in one condition."""


class Row(NamedTuple):
    """A method in a cell."""

    method: Method
    cell: Cell


ROWS = [Row(method, cell) for cell, methods in METHODS_BY_CELL.items() for method in methods]


class Study:
    """Measures what the folder `out` does not have yet. Only real runs need a `runner`.

    Unless it `searches`, FedAvg has `FOUND_RECIPES`.
    """

    def __init__(self, out: Path, searches: bool, runner: RealRunner | None = None) -> None:
        self._out = out
        self._runner = runner
        self.searches = searches
        self.tuner = Tuner(out, runner)

    def choose_recipe(self, row: Row) -> Recipe:
        """Return a row's recipe for all seeds: FedAvg is tuned in each cell, `ef-muon` in none."""
        if row.method == Method.FEDAVG:
            if self.searches:
                return self.tuner.find_best_recipe(row.cell)
            return FOUND_RECIPES[row.cell.tuning_group]
        if row.method == Method.LATE:
            return Recipe(MUON, quorum=LATE_QUORUM)
        return Recipe(MUON)

    def measure_learning(self, recipe: Recipe, seed: int) -> Result:
        """Return the test `accuracy` after each round of a training without a network."""

        def measure() -> Result:
            accuracy = []

            def score_model(round_: int, weights: np.ndarray) -> bool:
                if round_:
                    accuracy.append(load_scorer(seed, is_test=True).compute_accuracy(weights))
                return False

            train_recipe(recipe, seed, score_model)
            return {"accuracy": accuracy}

        return load_or_measure(self._out / "learning" / f"{recipe.name}-seed-{seed}.json", measure)

    def measure_real_run(self, row: Row, seed: int) -> Result:
        """Return the result of `RealRunner.run_on_time`, with the `accuracy` of each round's model.

        Without late ballots, a run learns the same as `measure_learning`, so it ends at the round
        that reaches the target. With them, it ends after `LATE_ROUNDS`. In `HEADLINE_CELL`, late
        ballots have all their rounds, and FedAvg has a few more for the chart.

        Raises:
            RunFailed: if a run without late ballots ends in another model than expected.
        """
        recipe = self.choose_recipe(row)

        def score_round(round_: int) -> float:
            assert self._runner is not None
            return load_scorer(seed, is_test=True).compute_accuracy(self._runner.load_model(round_))

        def measure() -> Result:
            assert self._runner is not None
            if recipe.counts_late_ballots:
                rounds = recipe.rounds if row.cell == HEADLINE_CELL else LATE_ROUNDS
                result = self._runner.run_on_time(recipe, row.cell, seed, rounds)
                return result | {"accuracy": [*map(score_round, range(1, rounds + 1))]}
            accuracy = self.measure_learning(recipe, seed)["accuracy"]
            rounds = _count_rounds_to_target(accuracy)
            if row == Row(Method.FEDAVG, HEADLINE_CELL):
                rounds += CHART_ROUNDS
            accuracy = accuracy[:rounds]
            result = self._runner.run_on_time(recipe, row.cell, seed, len(accuracy))
            if score_round(len(accuracy)) != accuracy[-1]:
                raise RunFailed(f"the run in {self._runner.folder} has learnt something else")
            return result | {"accuracy": accuracy}

        file = self._out / "real" / row.cell.name / f"{recipe.name}-seed-{seed}.json"
        return load_or_measure(file, measure)

    def measure_curve(self, row: Row, seed: int) -> Curve:
        """Return the curve of a real run."""
        run = self.measure_real_run(row, seed)
        return Curve(run["seconds"], run["ip_bytes"], run["accuracy"])

    def measure_final_accuracy(self, row: Row, seed: int) -> float:
        """Return the test accuracy after all rounds; NaN if late ballots were stopped earlier."""
        recipe = self.choose_recipe(row)
        if not recipe.counts_late_ballots:
            return float(self.measure_learning(recipe, seed)["accuracy"][-1])
        if row.cell == HEADLINE_CELL:
            return float(self.measure_real_run(row, seed)["accuracy"][-1])
        return math.nan


def _count_rounds_to_target(accuracy: list[float]) -> int:
    """Return the first round whose score reaches the target, or else the last round.

    >>> _count_rounds_to_target([0.7, 0.9, 0.8]), _count_rounds_to_target([0.7, 0.8, 0.8])
    (2, 3)
    """
    for round_, score in enumerate(accuracy, 1):
        if score >= TARGET_ACCURACY:
            return round_
    return len(accuracy)
