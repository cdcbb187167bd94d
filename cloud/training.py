"""Trains the global model: runs the rounds, evaluates the models, and writes the run folder."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from zlib import crc32

import numpy as np
from flwr.app import Context
from flwr.serverapp import Grid, ServerApp

from hierfl.algorithms.schedule import Schedule
from hierfl.cloud.evaluation import Evaluation, Evaluator
from hierfl.cloud.initial_state import InitialState
from hierfl.cloud.metrics import Figures, figures_in
from hierfl.cloud.record import Record
from hierfl.cloud.selection import Selection, former_file
from hierfl.cloud.strategy import HierStrategy
from hierfl.cloud.views.base import View
from hierfl.config import CLOUD, Config
from hierfl.link.base_grid import BaseGrid
from hierfl.link.traffic import FaultCounts
from hierfl.numerics.accelerator import to_host
from hierfl.planning.plan import notes, schedule_of
from hierfl.protocol.weighing import Weighing
from hierfl.rounds.missed_model import NOT_REPLACED
from hierfl.rounds.rounds import Rounds, StateWriter
from hierfl.rounds.state import ParentState, RoundResult
from hierfl.runs.repeated import BEST

log = logging.getLogger(__name__)


class Training:
    """The remaining rounds of a run.

    Args:
        config: the resolved configuration.
        initial: the model and what belongs to it. If there are checkpoints, the run continues.
        grid: the edges.
        out: the run folder, which exists.
        view: receives the events of the run.

    Raises:
        ConfigError: if the models cannot be evaluated as configured.
    """

    def __init__(
        self, config: Config, initial: InitialState, grid: BaseGrid, out: Path, view: View
    ) -> None:
        self._evaluator = Evaluator(config, initial, self._evaluated)
        self._config, self._grid, self._checkpoints = config, grid, initial.checkpoints
        self._state = _state(initial)
        self._record = Record(config, initial, out, view, grid.now)
        self._selection = Selection(config.evaluate, former_file(config, out))
        self._rounds = Rounds(
            initial.plan,
            grid,
            self._state,
            Weighing.of_parent(config, grid.names),
            config.round_timeout(CLOUD),
            write_state=StateWriter(initial.checkpoints, initial.run, self._needed).write,
            higher_is_better=config.evaluate.higher_is_better,
            best=NOT_REPLACED if self._selection.former else 0,
        )
        self._strategy = HierStrategy(
            self._rounds,
            _schedule(config, initial.model.steepness, self._state.last),
            on_round=self._trained,
            on_open=self._opened,
            evaluates=self._evaluator.asks_devices,
            stops=lambda: bool(self._selection.stopped),
        )
        for line in notes(config, initial.model.steepness):
            log.info("%s", line)

    def run(self) -> None:
        """Run the rounds until the last one, or until a criterion for early stopping is met."""
        strategy, selection, state = self._strategy, self._selection, self._state
        first = self._hashes()
        with closing(self._evaluator):
            self._catch_up()
            strategy.start(self._grid, timeout=self._config.round_timeout(CLOUD))
            traffic, faults = strategy.finish()
            self._evaluator.opened(self._rounds)
            self._evaluator.wait()
        worse = selection.worse()
        best = self._rounds.best if self._config.evaluate.keep_best and selection.best else 0
        self._grid.best = NOT_REPLACED if worse else best or state.round
        last = self._hashes() if state.round - 1 > strategy.done else {}
        unchanged = [name for name in last if last[name] == first[name]]
        self._record.finish(state, traffic, faults, selection, unchanged, worse)
        if self._checkpoints is not None:
            self._checkpoints.keep_last()

    def _catch_up(self) -> None:
        """Read the evaluations of the previous process, and repeat those that are missing."""
        for line in self._record.go_on(self._state.round - 1):
            self._is_best(line["round"], figures_in(line))
        if self._selection.former and self._state.round == 1:
            self._evaluator.after(0, self._state)
        for state in self._unevaluated():
            assert state.last is not None
            self._record.round(state.last)
            self._evaluator.after(state.last.round, state)

    def _needed(self) -> int:
        """Return the first round whose checkpoint has a model that is not evaluated yet."""
        return self._record.written + 2  # that of a round has the model after the one before

    def _unevaluated(self) -> Iterator[ParentState]:
        """Yield the states whose models were not evaluated, in the order of their rounds."""
        unpack = partial(ParentState.unpack, algorithm=self._rounds.plan.algorithm)
        for round_ in range(self._needed(), self._state.round):
            if self._checkpoints is not None and (
                kept := self._checkpoints.restore(round_, unpack)
            ):
                yield kept
        if self._needed() <= self._state.round:
            yield self._state

    def _opened(self) -> None:
        """Handle the start of a round: all edges have its base, and devices have evaluated it."""
        if self._rounds.at.round == self._strategy.done + 1:
            self._record.start()
        self._evaluator.opened(self._rounds)

    def _trained(self, result: RoundResult) -> None:
        """Handle the end of a round."""
        self._record.round(result)
        self._evaluator.after(result.round, self._state)

    def _evaluated(self, found: Evaluation) -> None:
        """Handle the evaluation of a round, or that of the former model before the first one."""
        if self._is_best(found.round, found.figures):
            self._record.save(BEST, found)
        if found.round:
            self._record.evaluation(found)

    def _is_best(self, round_: int, figures: Figures) -> bool:
        """Return whether the model after a round is the best so far, which nodes keep."""
        is_best = self._selection.take(round_, figures) and self._config.evaluate.keep_best
        if is_best:
            self._rounds.best = round_ + 1
        return is_best

    def _hashes(self) -> dict[str, int]:
        """Return a checksum of each parameter of the base that has values, by name."""
        parts = self._rounds.plan.algorithm.layout.views(to_host(self._state.base)).items()
        return {name: crc32(np.ascontiguousarray(part).data) for name, part in parts if part.size}


def _schedule(config: Config, steepness: float, last: RoundResult | None) -> Schedule:
    """Return the learning rates; a run that began with those of an earlier release keeps them."""
    usual = schedule_of(config)
    if last is not None and last.lr == float(usual.rate(last.round)):
        return usual
    return schedule_of(config, steepness)


def _state(initial: InitialState) -> ParentState:
    """Return the state of the last checkpoint; without a checkpoint, the initial state."""
    algorithm, model = initial.plan.algorithm, initial.model
    if initial.checkpoints is not None:
        unpack = partial(ParentState.unpack, algorithm=algorithm)
        if (state := initial.checkpoints.restore_last(unpack)) is not None:
            return replace(state, faults=state.faults + FaultCounts(restarts=1))
    return ParentState.first(algorithm, model.weights, model.buffers(), initial.faults)


def server_app(config: Config, initial: InitialState, out: Path, view: View) -> ServerApp:
    """Return the app that trains a federation and writes its run folder; see `Training`."""
    app = ServerApp()

    @app.main()
    def main(grid: Grid, context: Context) -> None:
        assert isinstance(grid, BaseGrid)
        Training(config, initial, grid, out, view).run()

    return app
