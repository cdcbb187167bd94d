"""Evaluates the global model after each round, at the cloud or on the devices.

The cloud evaluates in a thread, in parallel to the training. The training waits only if the run may
stop early, or if too many models wait for their evaluation. Devices send sums with their reply to
the next base, of which the metrics are computed.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field

import numpy as np

from hierfl.cloud.initial_state import InitialState
from hierfl.cloud.metrics import TAKEN, Figures, Worst
from hierfl.config import Config
from hierfl.learning.evaluation import (
    check_metrics,
    evaluate,
    evaluates_at_devices,
    evaluation_size,
    figures_at_devices,
    no_evaluation_data,
)
from hierfl.protocol.evaluated import Evaluated
from hierfl.rounds.rounds import Rounds
from hierfl.rounds.state import ParentState

log = logging.getLogger(__name__)

MOST_WAITING, WAITING_BYTES = 100, 1 << 28
"""The most models that wait for their evaluation, and their total size if there are several."""


@dataclass
class Evaluation:
    """The model after a round, and its metrics.

    Attributes:
        round: the round.
        base: the model, float32[d]; only if it was evaluated.
        buffers: its buffers, float32[b].
        figures: the metrics; empty if the model was not evaluated.
        worst: the worst device's metric, if devices have evaluated the model.
    """

    round: int
    base: np.ndarray
    buffers: np.ndarray
    figures: Figures = field(default_factory=dict)
    worst: Worst | None = None


class Evaluator:
    """Makes an `Evaluation` of each round.

    Args:
        config: the resolved configuration.
        initial: the task, the test samples, and a model that is not used for training.
        on_evaluation: receives them in the order of the rounds, perhaps in another thread.

    Raises:
        ConfigError: if the models cannot be evaluated as configured.
    """

    def __init__(
        self, config: Config, initial: InitialState, on_evaluation: Callable[[Evaluation], None]
    ) -> None:
        self._config, self._on_evaluation = config, on_evaluation
        self._task, self._model, self._test = initial.task, initial.model, initial.test
        self._at_devices = evaluates_at_devices(config, self._test)
        if self._test is not None and not self._at_devices:
            check_metrics(self._task, self._model, self._test, config.evaluate)
        self._thread = ThreadPoolExecutor(1, "evaluation")
        self._pending: deque[Future[None]] = deque()
        self._awaited: int | None = None  # the round whose evaluation arrives with the next base
        self._warned, self._finite = False, True

    def after(self, round_: int, state: ParentState) -> None:
        """Begin with the model after a round; this raises the exception of an earlier one."""
        evaluation = Evaluation(round_, state.base, state.buffers.copy())
        if not self._at_devices:
            self._pending.append(self._thread.submit(self._at_cloud, evaluation))
            self.wait(self._behind())
            return
        self._model.use(state.base)  # frees the last one
        if self._awaited is not None:  # after a restart: the devices get only the last model
            self._on_evaluation(Evaluation(self._awaited, state.base, state.buffers))
        self._awaited = round_ if self._is_due(round_) else None
        if self._awaited is None:
            self._on_evaluation(evaluation)

    def _is_due(self, round_: int) -> bool:
        return round_ % self._config.evaluate.every == 0 or round_ == self._config.algorithm.rounds

    # -- at the cloud ----------------------------------------------------------------------------

    def wait(self, behind: int = 0) -> None:
        """Wait until at most so many evaluations are pending; raise the first exception."""
        while self._pending and (self._pending[0].done() or len(self._pending) > behind):
            self._pending.popleft().result()

    def close(self) -> None:
        """Cancel the evaluations that have not started, if the run has failed."""
        self._thread.shutdown(cancel_futures=True)

    def _behind(self) -> int:
        """Return how many models may wait for their evaluation."""
        if self._config.evaluate.decides:
            return 0
        if self._config.evaluate.keep_best:
            return 1  # a node still has the best base when it learns which one this is
        return min(MOST_WAITING, max(1, WAITING_BYTES // max(1, self._model.weights.nbytes)))

    def _at_cloud(self, evaluation: Evaluation) -> None:
        self._model.use(evaluation.base)
        if self._test is not None and self._is_due(evaluation.round):
            self._model.set_buffers(evaluation.buffers)
            size = evaluation_size(self._config.algorithm.batch_size)
            evaluation.figures = evaluate(self._task, self._model, self._test, size)
        self._on_evaluation(evaluation)

    # -- on the devices --------------------------------------------------------------------------

    def asks_devices(self, round_: int) -> bool:
        """Return whether devices evaluate the model after a round, when they have received it."""
        if round_ == 0:  # only a former model, for which `after` was called
            return self._awaited == 0
        return self._at_devices and self._is_due(round_)

    def opened(self, rounds: Rounds) -> None:
        """Collect the devices' evaluations, which arrive when all of them have received a base."""
        round_, self._awaited = self._awaited, None
        if round_ is None:
            return
        evaluation = Evaluation(round_, rounds.state.base, rounds.state.buffers)
        if rounds.evaluated is not None:
            self._of_devices(evaluation, *rounds.evaluated)
        elif self._config.evaluate.compares:
            raise no_evaluation_data()
        elif not self._warned:
            self._warned = True
            log.warning("no device holds out data for evaluation: is data.validation set?")
        self._on_evaluation(evaluation)

    def _of_devices(self, evaluation: Evaluation, found: Evaluated, edge: str) -> None:
        """Fill in the metrics of all devices' sums; `edge` has the worst device."""
        round_, metric = evaluation.round, self._config.evaluate.metric
        evaluation.figures = figures = dict(figures_at_devices(self._task, found))
        for name in sorted(TAKEN & figures.keys()):  # a dishonest device can send any sum
            del figures[name]
            log.warning("round %d: a metric named %r is left out: a run has its own", round_, name)
        if not found.is_finite and self._finite:
            log.warning(
                "round %d: a metric of a device of %s is not finite, so the average over all "
                "devices is not finite either; the log of %s names the device",
                round_, edge, edge,
            )  # fmt: skip
        self._finite = found.is_finite
        if metric in figures and not (found.is_finite and math.isnan(found.worst)):
            evaluation.worst = Worst(metric, found.worst, edge)
