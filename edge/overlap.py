"""Overlap: an edge continues with its own model while the cloud averages the round before.

Without overlap, an edge waits between two rounds until the cloud has received all reports and has
sent the next base. With `overlap: {rounds: 1}` the average arrives one round late. Let b_t be the
cloud's base of round t, s_t the model from which edge q starts it, and m_t the sum of the edge's
decisions in that round:

    s_1 = b_1,   s_{t+1} = b_t + m_t          b_{t+1} = b_t + change(reports of round t)

The edge sends s_{t+1} - s_t to its devices, through the downlink's codec; what the codec loses is
part of the next difference. This is delayed averaging (Zhu et al. 2021, Delayed Gradient
Averaging), with one round of delay. The cloud runs its rounds as without overlap: when it sends b_t
and requests round t, the edge has already begun that round.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import override

import numpy as np

from hierfl.algorithms.base import Step
from hierfl.algorithms.schedule import encode_learning_rate
from hierfl.checkpoint.state import Checkpoint, bytes_to_array
from hierfl.checkpoint.store import CheckpointStore
from hierfl.codecs import encode
from hierfl.config import Config
from hierfl.edge.cluster import EdgeCluster
from hierfl.edge.executors import SerialExecutor
from hierfl.edge.trained_model import TrainedWeights
from hierfl.planning.plan import make_lr_schedule
from hierfl.protocol.messages import (
    AdaptRequest,
    AdaptStatus,
    Base,
    BaseAck,
    OutOfSync,
    Report,
    check_round_and_step,
)
from hierfl.protocol.vectors import hash_model
from hierfl.rounds.follower import RoundFollower, decode_whole_model

NEEDS_WHOLE_MODEL = OutOfSync(0)
"""The reply that makes the cloud send the whole model instead of a change."""


class OverlappedCluster(RoundFollower):
    """Wraps an `EdgeCluster` so that it runs one round ahead of the cloud.

    The global models that the cloud sends (its bases) are saved, so that a restarted process
    continues with bit-identical results.

    Args:
        name: the edge's name.
        cluster: the wrapped cluster; once the rounds have begun, only `executor` may run it.
        config: the federation's resolved configuration.
        store: stores the cloud's bases, apart from the cluster's checkpoints.
        executor: runs the rounds.
    """

    def __init__(
        self,
        name: str,
        cluster: EdgeCluster,
        config: Config,
        store: CheckpointStore | None,
        executor: SerialExecutor,
    ) -> None:
        start = Step(config.seed, name, 0, 0, np.float32(0))
        super().__init__(start, config.rounds_of(name), store)
        self._cluster = cluster
        self._schedule = make_lr_schedule(config)
        self._executor = executor
        self._newest_base: Checkpoint | None = None  # the cloud's newest base
        self._restored_base: Checkpoint | None = None  # the previous process's newest base
        self._base_results: dict[int, Callable[[], BaseAck | OutOfSync]] = {}
        self._reports: dict[int, Callable[[], Report | OutOfSync]] = {}

    @override
    def join_run(self, run: str) -> None:
        """Join a run, and restore the cluster's checkpoint and the cloud's last global model."""
        self._cluster.join_run(run)
        super().join_run(run)

    @override
    def finish_run(self) -> None:
        """Mark the run as finished, in the checkpoints of the cluster and of the global models."""
        self._cluster.finish_run()
        super().finish_run()

    @override
    def pin_best_round(self, best: int) -> int:
        """Keep the cloud's best model; return 0 (unknown), since devices never hold its models."""
        super().pin_best_round(best)
        return 0

    def load_trained_model(self) -> TrainedWeights | None:
        """Read the cloud's best model, or else its last one; None if there is no checkpoint."""
        trained = TrainedWeights.from_checkpoint(self._read_best_checkpoint())
        own = self._cluster.load_trained_model()  # only the cluster's checkpoints have the layout
        return replace(trained, layout=own.layout) if trained and own else trained

    @property
    @override
    def position(self) -> tuple[int, int]:
        """The cluster's current round, and how many of its voted updates have been applied."""
        return self._cluster.position

    @property
    def abstaining(self) -> dict[str, str]:
        """The reason for each device that did not vote in the last step, by device name."""
        return self._cluster.abstaining

    # -- the cloud's requests --------------------------------------------------------------------

    @override
    def apply_base(self, round_: int, base: Base) -> BaseAck | OutOfSync:
        """Store the cloud's global model, and schedule the cluster's next round from it."""
        self._restart_pending_rounds(round_)
        return super().apply_base(round_, base)

    def run_round(self, round_: int, parent_opening: bytes) -> Report | OutOfSync:
        """Wait for a round that has already begun; return its training result for the cloud."""
        check_round_and_step(round_, self._total_rounds)
        self._restart_pending_rounds(round_)
        report = self._reports[round_]() if round_ in self._reports else NEEDS_WHOLE_MODEL
        return NEEDS_WHOLE_MODEL if isinstance(report, OutOfSync) else report

    def poll_adaptation(self, round_: int, request: AdaptRequest) -> AdaptStatus:
        """Pass a request to adapt the model on to the devices; see `AdaptationPoller.poll`."""
        return self._executor.submit(partial(self._cluster.poll_adaptation, round_, request))()

    @property
    @override
    def _must_repeat(self) -> bool:
        return False

    @override
    def _hash_base(self) -> str:
        return "" if self._newest_base is None else hash_model(self._newest_base.arrays["base"])

    @override
    def _restart_round(self, round_: int) -> bool:
        return False  # impossible, because later rounds have already begun

    @override
    def _load_base(self, start: Step, base: Base) -> bool:
        if base.model:
            _, model = decode_whole_model(base)
            begin = partial(self._cluster.apply_base, start.round, replace(base, best=0))
            self._schedule_round(start.round, begin)
            base = replace(base, edges=b"")  # the cluster must not receive this payload twice
        else:
            assert self._newest_base is not None, (
                "a change of the model follows an earlier base model"
            )
            model = self._newest_base.arrays["base"] + self._cluster.plan.downlink.decode(
                base.change
            )
        arrays = {
            "base": model,
            "payload.buffers": bytes_to_array(base.buffers),
            "payload.edges": bytes_to_array(base.edges),
        }
        self.start = start
        self._newest_base = Checkpoint(self.run_id, start.round, arrays, {})
        self._write_checkpoint(self._newest_base)
        self._schedule_round(start.round + 1, partial(self._advance_devices, self._newest_base))
        return True

    @override
    def _begin_with_rate(self, start: Step, base: Base) -> None:
        self.start = start

    @override
    def _acknowledge_base(self, evaluate: bool) -> BaseAck | OutOfSync:
        round_ = self.start.round
        newest = self._newest_base
        ack = self._base_results[round_]() if round_ in self._base_results else NEEDS_WHOLE_MODEL
        if isinstance(ack, OutOfSync) or newest is None:
            return NEEDS_WHOLE_MODEL
        # The cloud compares the hash with its own base b_t, not with the devices' s_t.
        return replace(ack, hash=hash_model(newest.arrays["base"]))

    @override
    def _restore_checkpoint(self, checkpoint: Checkpoint) -> Step:
        checkpoint.get_array("base", np.float32)
        # The rounds restart only with the cloud's first request, which shows where to resume.
        self._restored_base = checkpoint
        return self.start

    # -- the rounds ------------------------------------------------------------------------------

    def _restart_pending_rounds(self, requested_round: int) -> None:
        """After a restart, schedule the rounds again that the previous process had begun.

        Args:
            requested_round: the round of the cloud's request.
        """
        newest = self._restored_base
        reached = self._cluster.start.round
        self._restored_base = None
        if newest is None or self._checkpoints is None or not reached:
            return
        first = min(requested_round, reached)
        before = self._checkpoints.read(newest.round - 1)
        # An empty message is enough, because the cluster has that base in a checkpoint.
        self._schedule_round(first, partial(self._cluster.apply_base, first, Base(0)))
        for base in (before, newest):
            if base is not None and base.round >= first:
                self._schedule_round(base.round + 1, partial(self._advance_devices, base))
        self._newest_base = newest
        self.start = replace(self.start, round=newest.round)

    def _schedule_round(self, round_: int, move: Callable[[], BaseAck | OutOfSync]) -> None:
        """Queue `move`, which brings the cluster to a round's base, and then the round itself."""
        if round_ > self._total_rounds + 1:
            return
        self._base_results = {t: move for t, move in self._base_results.items() if t >= round_ - 2}
        self._reports = {t: run for t, run in self._reports.items() if t >= round_ - 2}
        self._base_results[round_] = self._executor.submit(move)
        if round_ <= self._total_rounds:
            self._reports[round_] = self._executor.submit(
                partial(self._cluster.run_round, round_, b"")
            )

    def _advance_devices(self, cloud_base: Checkpoint) -> BaseAck | OutOfSync:
        """Move the devices from s_t to s_{t+1}, after round t; see the module's formulas.

        Args:
            cloud_base: the checkpoint with the cloud's base b_t.
        """
        cluster = self._cluster
        next_round = cloud_base.round + 1
        at = cluster.start
        journal = cluster.journal
        lr = encode_learning_rate(self._schedule.compute_rate(next_round))
        if at.round == next_round:  # after a restart
            return cluster.apply_base(next_round, Base(lr))
        if at.round != cloud_base.round or not cluster.is_finished:
            return NEEDS_WHOLE_MODEL
        assert journal is not None, "the cluster has run the round"
        moved = cluster.model.copy()
        for step, decision in enumerate(journal.decisions, 1):
            cluster.plan.algorithm.apply(moved, decision, replace(at, step=step))
        difference = cloud_base.arrays["base"] + (moved - cluster.model) - cluster.model
        change = encode(
            cluster.plan.downlink, difference, replace(at, round=next_round).draw("downlink")
        )
        buffers = cloud_base.get_bytes("payload.buffers")
        edges = cloud_base.get_bytes("payload.edges")
        return cluster.apply_base(next_round, Base(lr, change, buffers=buffers, edges=edges))
