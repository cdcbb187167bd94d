"""Which methods run in which cells, and the measurements that a folder keeps of them."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks._stored_results import Result, load_or_measure
from benchmarks.time_to_score.clock import count_rounds_until, simulate_rounds
from benchmarks.time_to_score.conditions import (
    FIXED_TIME_S,
    LATE_QUORUM,
    TARGET_ACCURACY,
    TIME_LIMIT_S,
    Cell,
)
from benchmarks.time_to_score.curves import Curve
from benchmarks.time_to_score.real_runs import RealRunner
from benchmarks.time_to_score.recipes import FLOWER, Recipe
from benchmarks.time_to_score.search import FIRST_CELL, FIRST_SETTINGS, make_recipe, tune
from benchmarks.time_to_score.training import load_scorer, train_recipe

MIXED_CELL = Cell("dir", "mixed")
UNTUNED_CELL = Cell("dir_all", "equal")
"""It has no search of its own, and takes the recipes of `FIRST_CELL`."""

ADVICE_ROUNDS = 8
CLOCK_CHECK_ROUNDS = 3
FEDAVG_SPARE_ROUNDS = 4


class Method(NamedTuple):
    """An algorithm with `defaults`, `advised batches`, `late ballots`, or `tuned`."""

    algorithm: str
    variant: str

    @property
    def name(self) -> str:
        """The row's heading."""
        return f"{self.algorithm}, {self.variant}"


BASELINES = (Method(FLOWER, "tuned"), Method("hier-fedavg", "tuned"))
LION = Method("ef-lion", "defaults")
ADVISED_LION = Method("ef-lion", "advised batches")
LATE_LION = Method("ef-lion", "late ballots")
TUNED_LION = Method("ef-lion", "tuned")
TUNED_EF_FEDAVG = Method("ef-fedavg", "tuned")
SIGNSGD = Method("hier-signsgd", "defaults")
OTHER_DEFAULTS = (Method("ef-fedavg", "defaults"), SIGNSGD)
TUNED_SIGNSGD = Method("hier-signsgd", "tuned")
COMPARED_METHODS = (*BASELINES, LION, TUNED_LION, TUNED_EF_FEDAVG, *OTHER_DEFAULTS)

HEADLINE_METHODS = (BASELINES[0], LION, LATE_LION)
HEADLINE_CELLS = (FIRST_CELL, MIXED_CELL)
"""The manual states the ratios of these methods in these cells first."""

METHODS_BY_CELL = {
    FIRST_CELL: (*COMPARED_METHODS, LATE_LION, TUNED_SIGNSGD),
    MIXED_CELL: (*COMPARED_METHODS, LATE_LION, ADVISED_LION),
    Cell("iid", "equal"): (*BASELINES, LION, *OTHER_DEFAULTS),
    Cell("iid", "mixed"): (*BASELINES, LION, ADVISED_LION),
    UNTUNED_CELL: (BASELINES[0], LION),
    Cell("dir", "equal", "cable"): (*BASELINES, LION, *OTHER_DEFAULTS),
    Cell("dir", "equal", "slow"): (*BASELINES, LION, *OTHER_DEFAULTS),
}
"""The cells in the order of their importance. All methods in all cells would take hours."""

REAL_LINK = "wifi"
"""The cells with this link run with real processes, and the others in simulated time."""


class MethodInCell(NamedTuple):
    """A row of the tables."""

    method: Method
    cell: Cell

    @property
    def is_real(self) -> bool:
        """Whether the row runs with real processes."""
        return self.cell.link == REAL_LINK

    @property
    def is_headline(self) -> bool:
        """Whether the row is a part of the ratios that the manual states first."""
        return self.method in HEADLINE_METHODS and self.cell in HEADLINE_CELLS


ROWS = [
    MethodInCell(method, cell) for cell, methods in METHODS_BY_CELL.items() for method in methods
]


def list_searches(cell: Cell, methods: Iterable[Method]) -> list[str]:
    """Return the algorithms of those methods that are tuned for a cell."""
    if cell == UNTUNED_CELL:
        return []
    return [method.algorithm for method in methods if method.variant == "tuned"]


def make_default_recipe(algorithm: str) -> Recipe:
    """Return a recipe that has hierfl's defaults."""
    if algorithm == "ef-fedavg":
        steps = (5,) * len(Recipe(algorithm).local_steps)
        return Recipe(algorithm, local_steps=steps, optimizer="sgd", momentum=0.5)
    return Recipe(algorithm)


class Study:
    """Measures what the folder `out` does not have yet. Only real runs need a `runner`."""

    def __init__(self, out: Path, runner: RealRunner | None = None) -> None:
        self._out = out
        self._runner = runner

    def choose_recipe(self, method: Method, cell: Cell) -> Recipe:
        """Return a method's recipe for all seeds."""
        if method.variant == "tuned":
            cell = FIRST_CELL if cell == UNTUNED_CELL else cell
            return make_recipe(tune(method.algorithm, cell, self._out).best, cell)
        recipe = make_default_recipe(method.algorithm)
        if method == LATE_LION:
            return recipe._replace(quorum=LATE_QUORUM)
        if method == ADVISED_LION:
            return recipe._replace(batches=tuple(self.measure_advice()["batches"]))
        return recipe

    def measure_advice(self) -> Result:
        """Return the `batches` that a short real run on the mixed fleet advises."""

        def measure() -> Result:
            assert self._runner is not None
            recipe = Recipe(LION.algorithm, rounds=ADVICE_ROUNDS)
            # Without this key, the run would advise late ballots instead.
            sets = ["quorum.wait_for_slow_devices=true"]
            self._runner.run_on_time(recipe, MIXED_CELL, 0, ADVICE_ROUNDS, sets)
            return {"batches": self._runner.read_advised_batches()}

        return load_or_measure(self._out / "advice.json", measure)

    def check_clock(self, algorithm: str, link: str) -> float:
        """Return the simulated time of a few rounds, divided by their real time."""
        cell = FIRST_CELL._replace(link=link)
        recipe = make_recipe(FIRST_SETTINGS[algorithm], cell)._replace(rounds=CLOCK_CHECK_ROUNDS)

        def measure() -> Result:
            assert self._runner is not None
            return self._runner.run_on_time(recipe, cell, 0, recipe.rounds)

        real = load_or_measure(self._out / "clock" / f"{algorithm}-{link}.json", measure)
        return float(simulate_rounds(recipe, cell, recipe.rounds).seconds / real["seconds"][-1])

    def measure_learning(self, recipe: Recipe, split: str, seed: int) -> Result:
        """Return the scored `rounds` of a run, and the test `accuracy` after them."""
        scores = _TestScores(seed)
        cells = [cell for cell in METHODS_BY_CELL if cell.split == split]
        fastest = min(cells, key=lambda cell: simulate_rounds(recipe, cell, recipe.rounds))

        def measure() -> Result:
            def add_model(round_: int, weights: np.ndarray) -> bool:
                scores.add_model(round_, weights)
                return _find_last_needed_round(recipe, fastest, scores.result) < recipe.rounds

            train_recipe(recipe, split, seed, add_model)
            return scores.result

        return load_or_measure(self._locate_learning(recipe, split, seed), measure)

    def measure_real_run(self, recipe: Recipe, cell: Cell, seed: int) -> Result:
        """Return the result of `RealRunner.run_on_time`, with the scores of the run's models.

        The run ends at `TIME_LIMIT_S`, or earlier if the same training without a network shows that
        it may. With late ballots there is no such training, so the run has all its rounds.
        """
        learning = None
        if not recipe.counts_late_ballots:
            learning = self.measure_learning(recipe, cell.split, seed)

        def run_until(last_round: int) -> Result:
            assert self._runner is not None
            result = self._runner.run_on_time(recipe, cell, seed, last_round)
            scores = _TestScores(seed, learning)
            for round_ in range(1, last_round + 1):
                scores.add_model(round_, self._runner.load_model(round_))
            return result | scores.result | {"recipe": recipe.describe()}

        def measure() -> Result:
            if learning is None:
                return run_until(recipe.rounds)
            needed_round = _find_last_needed_round(recipe, cell, learning)
            if recipe.is_fedavg:  # other rounding can move the target by a few rounds
                needed_round += FEDAVG_SPARE_ROUNDS
            limit_round = count_rounds_until(recipe, cell, TIME_LIMIT_S)
            result = run_until(min(needed_round, limit_round))
            if max(result["accuracy"]) < TARGET_ACCURACY and needed_round < limit_round:
                return run_until(limit_round)
            return result

        return load_or_measure(self._locate_real_run(recipe, cell, seed), measure)

    def measure_final_accuracy(self, recipe: Recipe, cell: Cell, seed: int) -> float:
        """Return the test accuracy after all of a recipe's rounds."""
        if recipe.counts_late_ballots:
            return float(self.measure_real_run(recipe, cell, seed)["accuracy"][-1])

        def measure() -> Result:
            scores = _TestScores(seed)

            def add_last_model(round_: int, weights: np.ndarray) -> bool:
                if round_ == recipe.rounds:
                    scores.add_model(round_, weights)
                return False

            train_recipe(recipe, cell.split, seed, add_last_model)
            return scores.result

        file = self._out / "final" / cell.split / f"{recipe.name}-seed-{seed}.json"
        return float(load_or_measure(file, measure)["accuracy"][-1])

    def load_real_run(self, recipe: Recipe, cell: Cell, seed: int) -> Result | None:
        """Return the result of `measure_real_run`, or None if there is none."""
        file = self._locate_real_run(recipe, cell, seed)
        return dict(json.loads(file.read_bytes())) if file.exists() else None

    def measure_curve(self, recipe: Recipe, cell: Cell, seed: int) -> Curve:
        """Return the curve of the real run if there is one, and otherwise a simulated curve."""
        if real := self.load_real_run(recipe, cell, seed):
            seconds = [real["seconds"][round_ - 1] for round_ in real["rounds"]]
            ip_bytes = [real["ip_bytes"][round_ - 1] for round_ in real["rounds"]]
            return Curve(seconds, ip_bytes, real["accuracy"], is_real=True)
        return self.simulate_curve(recipe, cell, seed)

    def simulate_curve(self, recipe: Recipe, cell: Cell, seed: int) -> Curve:
        """Return the curve of the training without a network, in simulated time."""
        learning = self.measure_learning(recipe, cell.split, seed)
        costs = [simulate_rounds(recipe, cell, round_) for round_ in learning["rounds"]]
        seconds = [cost.seconds for cost in costs]
        return Curve(seconds, [cost.ip_bytes for cost in costs], learning["accuracy"], False)

    def _locate_learning(self, recipe: Recipe, split: str, seed: int) -> Path:
        return self._out / "learning" / split / f"{recipe.name}-seed-{seed}.json"

    def _locate_real_run(self, recipe: Recipe, cell: Cell, seed: int) -> Path:
        return self._out / "real" / cell.name / recipe.algorithm / f"{recipe.name}-seed-{seed}.json"


class _TestScores:
    """Collects the test accuracy after each round, and the hash of each model.

    A model that the result `earlier` has too, bit for bit, is not scored again.
    """

    def __init__(self, seed: int, earlier: Result | None = None) -> None:
        self._seed = seed
        self._accuracy_by_hash: dict[str, float] = {}
        if earlier is not None:
            self._accuracy_by_hash.update(zip(earlier["hashes"], earlier["accuracy"], strict=True))
        self.result: Result = {"rounds": [], "hashes": [], "accuracy": []}

    def add_model(self, round_: int, weights: np.ndarray) -> None:
        if round_ == 0:
            return
        model_hash = hashlib.sha256(weights.tobytes()).hexdigest()
        accuracy = self._accuracy_by_hash.get(model_hash)
        if accuracy is None:
            accuracy = load_scorer(self._seed, is_test=True).compute_accuracy(weights)
        self.result["rounds"].append(round_)
        self.result["hashes"].append(model_hash)
        self.result["accuracy"].append(accuracy)


def _find_last_needed_round(recipe: Recipe, cell: Cell, learning: Result) -> int:
    """Return the first round by which a run has reached both the target and the fixed time."""
    has_reached = False
    for round_, accuracy in zip(learning["rounds"], learning["accuracy"], strict=True):
        has_reached |= accuracy >= TARGET_ACCURACY
        if has_reached and simulate_rounds(recipe, cell, round_).seconds > FIXED_TIME_S:
            return int(round_)
    return recipe.rounds
