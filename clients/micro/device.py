"""The device that represents a board: the rounds of any device, with the board's ballots."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import override

from hierfl.algorithms.base import Step
from hierfl.checkpoint.state import Checkpoint
from hierfl.checkpoint.store import CheckpointStore
from hierfl.clients.device import TrainingDevice
from hierfl.clients.micro.connection import BoardLost
from hierfl.clients.micro.frames import BaseSource
from hierfl.clients.micro.trainer import BoardTrainer
from hierfl.clients.replica import BaseReplica
from hierfl.clients.round_state import DeviceRoundState
from hierfl.config import Config
from hierfl.errors import PayloadError
from hierfl.link import link_pb2 as pb
from hierfl.planning.plan import RunPlan, make_plan
from hierfl.protocol.messages import Base


@contextmanager
def treat_bad_reply_as_loss() -> Iterator[None]:
    """Raise BoardLost for a malformed reply, so that the edge sees a lost device, not a failure."""
    try:
        yield
    except PayloadError as error:
        raise BoardLost(f"it sent {error}") from None


class BoardReplica(BaseReplica):
    """The gateway's copy of a board's model; the algorithm's state is on the board."""

    def __init__(self, trainer: BoardTrainer, plan: RunPlan) -> None:
        super().__init__(trainer, plan.algorithm, plan.downlink)
        self._board = trainer

    @override
    def has_initial_model(self, expected_hash: str) -> bool:
        return False  # only PyTorch can build it from the seed

    @override
    def reset_algorithm_state(self) -> None:
        self.state = {}

    @override
    def evaluate(self, metric: str, is_former: bool = False) -> bytes:
        with treat_bad_reply_as_loss():
            return super().evaluate(metric, is_former)

    @override
    def apply_decision(self, decision: bytes, at: Step) -> None:
        super().apply_decision(decision, at)
        self._board.queue_decision(decision, at)

    @override
    def compute_ballot(self, at: Step, is_last_step: bool) -> pb.Ballot:
        reply = pb.Ballot(round=at.round, step=at.step)
        with treat_bad_reply_as_loss():
            ballot_and_loss = self._board.compute_ballot(at)
        if ballot_and_loss is None:
            reply.abstains = f"its gradient of round {at.round}, step {at.step} is not finite"
        else:
            reply.ballot, reply.loss = ballot_and_loss
        return reply


class BoardDevice(TrainingDevice):
    """A device whose board stores and restores a round's start whenever the device does.

    Args:
        name: the board's name.
        config: the federation's resolved configuration.
        trainer: lets the board compute, and keeps a copy of the board's weights.
        store: stores a checkpoint at the start of each round.

    Attributes:
        plan: the algorithm, codecs and message sizes.
    """

    def __init__(
        self, name: str, config: Config, trainer: BoardTrainer, store: CheckpointStore
    ) -> None:
        self.plan = make_plan(config, trainer.model.layout, 0)
        super().__init__(name, config, self.plan, BoardReplica(trainer, self.plan), store)
        self._board = trainer
        self._change = b""
        self._has_stored_base = False  # whether the round that begins only gets its rate

    @override
    def _begin_with_rate(self, start: Step, base: Base) -> None:
        self._has_stored_base = not base.model
        try:
            super()._begin_with_rate(start, base)
        finally:
            self._has_stored_base = False

    @override
    def _load_base(self, start: Step, base: Base) -> bool:
        self._change = b"" if base.model else base.change
        try:
            return super()._load_base(start, base)
        finally:
            self._change = b""

    @override
    def _begin_round(self, start: Step, round_state: DeviceRoundState) -> None:
        # The board saves its state first, so that it has every round of which the gateway has a
        # checkpoint.
        source = BaseSource.CHANGE if self._change else BaseSource.WEIGHTS
        if self._has_stored_base:
            source = BaseSource.FLASH
        with treat_bad_reply_as_loss():
            self._board.begin_round(self.run_id, start.round, source, self._change)
        super()._begin_round(start, round_state)

    @override
    def _restore_checkpoint(self, checkpoint: Checkpoint) -> Step:
        start = super()._restore_checkpoint(checkpoint)
        with treat_bad_reply_as_loss():
            self._board.begin_round(self.run_id, start.round, BaseSource.FLASH)
        return start
