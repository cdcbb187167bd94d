"""The cloud's strategy: periodic model averaging above the edges, with a quantized downlink.

All nodes start round t from the same model, the base b. The cloud also keeps the residual e that
the downlink's quantizer Q has not yet carried, so its unquantized model is b + e:

    e <- c e + aggregate(the edges' changes)    their weighted mean, or `cloud.strategy`
    b <- b + Q(e),   e <- e - Q(e)              only Q(e) is sent, by default one bit per weight

With majority votes, an edge's change is -lr times its tally, the sum of its decisions, and its
weight is its share of the samples. Q(e) reaches the edges and devices when the next round begins.
The factor c is 1, except after a long round, whose changes undo a part of the error that e stands
for; see `hierfl.codecs.error_feedback`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np
from flwr.app import Message

from hierfl.cloud.rates import RoundRates
from hierfl.link.traffic import FaultCounts
from hierfl.rounds.aggregation import Aggregation, WeightedMean
from hierfl.rounds.runner import RoundRunner
from hierfl.rounds.state import RoundResult
from hierfl.runs.node_recorder import NodeRecorder
from hierfl.runs.node_table import EVALUATE_PHASE, TRAIN_PHASE
from hierfl.telemetry.tier_traffic import TierTraffic

log = logging.getLogger(__name__)


@dataclass(eq=False)
class HierarchicalStrategy:
    """Hierarchical training with any algorithm of `hierfl.algorithms`.

    Attributes:
        rounds: exchanges the messages with the edges, and holds the model.
        rates: the learning rate of each round, and how many rounds there are.
        on_round: called with each round's result.
        on_open: called when all nodes have a round's base.
        should_evaluate: whether devices evaluate the model after a round.
        should_stop: whether the training ends now, before its last round.
        nodes: writes nodes.csv; None: the run has no such file.
        aggregation: makes one model of the edges' models.
        earlier_rounds: the number of rounds finished before this process began; not an argument.
    """

    rounds: RoundRunner
    rates: RoundRates
    on_round: Callable[[RoundResult], None] = lambda result: None
    on_open: Callable[[], None] = lambda: None
    should_evaluate: Callable[[int], bool] = lambda round_: False
    should_stop: Callable[[], bool] = lambda: False
    nodes: NodeRecorder | None = None
    aggregation: Aggregation = field(default_factory=WeightedMean)
    earlier_rounds: int = field(init=False)

    def __post_init__(self) -> None:
        self.earlier_rounds = self.rounds.state.round - 1

    @property
    def base(self) -> np.ndarray:
        """The base model (the global model at a round's start) as a flat vector, float32[d]."""
        return self.rounds.state.base

    def start(self) -> None:
        """Run the rounds that remain; call `finish` afterwards to send out the final model.

        Raises:
            RunFailed: if fewer edges than the quorum send a valid report.
            ConfigError: if `cloud.strategy` fails, or has never returned a model.
        """
        self._log_plan()
        while self.rounds.state.round <= self.rates.schedule.rounds and not self.should_stop():
            if (result := self._run_round()) is None:
                break
            if self.nodes is not None:  # first, so that the round's line has the energy
                self.nodes.finish_phase()
            self.on_round(result)
        self.aggregation.check_result(self.rounds.state)

    def _run_round(self) -> RoundResult | None:
        """Run the next round; return None if the training stops before its first step."""
        rounds = self.rounds
        state = rounds.state
        aggregation = self.aggregation

        # 1. Send the model, and the learning rate. Devices may first measure it at this model.
        measures_step = self.rates.needs_measurement(state)
        if measures_step:
            self._send_model(state.round, np.float32(0), measures_step)
            self.rates.set_first_rate(state, rounds.coordinator.collect_best_steps())
        lr = self.rates.compute_rate(state)
        aggregation.configure_round(state, lr)
        requests = rounds.open_round(lr) if measures_step else self._send_model(state.round, lr)
        if self.should_stop():  # devices evaluate a model when they receive it
            return None

        # 2. Gather what the edges have trained with their devices' votes.
        self._enter_phase(state.round, TRAIN_PHASE)
        rounds.request_reports(requests, rounds.timeout)
        reports = rounds.collect_reports(aggregation.needs_each_change)

        # 3. Aggregate: the weighted mean, or a Flower strategy.
        result = rounds.close_round(aggregation.aggregate(state, reports))
        del reports  # the quantizer needs the memory of these vectors
        self.rates.record_loss(state, result.loss)

        # 4. Quantize the change for the downlink, and keep the error for the next round.
        rounds.advance_base(rounds.round_start)
        return result

    def finish(self) -> tuple[TierTraffic, FaultCounts]:
        """Send the final model to the edges; return the run's total traffic and fault counts."""
        last = self.rounds.state.round - 1
        evaluates = self.should_evaluate(last)
        if evaluates:
            self._enter_phase(last, EVALUATE_PHASE)
        counts = self.rounds.send_final_base(evaluates)
        if self.nodes is not None:
            self.nodes.finish_phase()
        return counts

    def _send_model(
        self, round_: int, lr: np.float32, measures_step: bool = False
    ) -> list[Message]:
        """Send a round's base to the edges; return the requests that start their training."""
        evaluates = self.should_evaluate(round_ - 1)
        # The first base waits for the nodes to start, so rows begin after it, like `wall_s`.
        if round_ > self.earlier_rounds + 1:
            phase = (round_ - 1, EVALUATE_PHASE) if evaluates else (round_, TRAIN_PHASE)
            self._enter_phase(*phase)
        requests = self.rounds.open_round(lr, evaluates, measures_step)
        self.on_open()
        return requests

    def _log_plan(self) -> None:
        algorithm = self.rounds.plan.algorithm
        log.info(
            "%s: %d rounds of %d steps, d = %d, %d edges",
            type(algorithm).__name__,
            self.rates.schedule.rounds,
            algorithm.settings.steps,
            algorithm.layout.d,
            len(self.rounds.grid.names),
        )

    def _enter_phase(self, round_: int, name: str) -> None:
        if self.nodes is not None:
            self.nodes.enter_phase(round_, name)
