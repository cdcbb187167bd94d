"""The child's side of the round protocol: how a device, edge or region follows its parent.

A round is a transaction: the node's state at its start is on disk. After an interruption the node
repeats the round from there, with the same decisions and the same results, because every random
draw is keyed by the round and the step.
"""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Container
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Protocol, override

import numpy as np
from flwr.app import Context, Message
from flwr.clientapp import ClientApp

from hierfl.algorithms.base import Step
from hierfl.algorithms.schedule import decode_learning_rate
from hierfl.checkpoint.state import Checkpoint
from hierfl.checkpoint.store import CheckpointStore, RunCheckpoints
from hierfl.errors import CheckpointError, TooFewMembers
from hierfl.numerics.layout import Layout
from hierfl.protocol.messages import (
    AbsenceReply,
    Base,
    BaseAck,
    OutOfSync,
    Report,
    check_round_and_step,
    from_record_dict,
    make_reply,
    parse_round,
)
from hierfl.protocol.placement import DevicePlacement
from hierfl.protocol.vectors import hash_model, view_finite_vector
from hierfl.rounds.finished_round import FINISHED_ROUND_NOTES, FinishedRound

log = logging.getLogger(__name__)

NO_LOCK: AbstractContextManager[object] = nullcontext()
"""A lock that does nothing, for a node that does not share its process."""


class BaseReceiver(Protocol):
    """The interface of nodes that receive each round's starting model, such as `RoundFollower`."""

    def apply_base(self, round_: int, base: Base) -> BaseAck | OutOfSync:
        """Move to the model from which a round starts; see `RoundFollower.apply_base`."""


def make_base_app(
    node: BaseReceiver,
    compute_lock: AbstractContextManager[object] = NO_LOCK,
    before_ack: Callable[[], None] = lambda: None,
) -> ClientApp:
    """Return a ClientApp that passes each round's starting model to `node` under `compute_lock`.

    It calls `before_ack` when the node has the model, and before the parent learns that.
    """
    app = ClientApp()

    @app.train("base")
    def base(message: Message, context: Context) -> Message:
        content = from_record_dict(Base, message.content)
        with compute_lock:
            try:
                ack = node.apply_base(parse_round(message), content)
            except TooFewMembers as error:
                return make_reply(message, AbsenceReply(error.message))
            before_ack()
            return make_reply(message, ack)

    return app


def decode_whole_model(base: Base) -> tuple[Layout, np.ndarray]:
    """Return the layout and the parameters of a message with a whole model.

    Raises:
        PayloadError: if the message is malformed. Memory is allocated only for data that was
            received.
    """
    layout = Layout.from_json(base.layout)
    return layout, view_finite_vector(base.model, layout.d).copy()


def describe_lost_state(node: str, round_: int) -> str:
    """Return the warning for a node that goes on without its algorithm state of a round."""
    return (
        f"{node} has lost its momentum and residuals of round {round_}, because it was started "
        "again just as devices moved; it goes on with those of the round before"
    )


class RoundFollower(ABC):
    """The base class of nodes that follow a parent's rounds and recover from checkpoints.

    Args:
        start: the `Step` of this node before the first round (round 0).
        rounds: the total number of the parent's rounds.
        store: stores a checkpoint at the start of each round; None: no checkpoints.

    Attributes:
        start: the start of the round whose base the node has, as the key of random draws; round 0
            before the first base.
        run_id: the run's identifier; "" without checkpoints.
    """

    def __init__(self, start: Step, rounds: int, store: CheckpointStore | None) -> None:
        self.start = start
        self.run_id = ""
        self._total_rounds = rounds
        self._store = store
        self._checkpoints: RunCheckpoints | None = None
        self._unwritten: Checkpoint | None = None  # of the present round, if writing has failed
        self._best = 0
        self._references: list[int] = []  # `Base.references` of the last base
        self._has_final_base = False
        self._measures_step = False  # `Base.measures_step` of the last base

    # -- the run ---------------------------------------------------------------------------------

    def join_run(self, run: str) -> None:
        """Join a run, from its last checkpoint if there is one; call this at each connection.

        Raises:
            PayloadError: if `run` is not a valid identifier.
        """
        if run != self.run_id and self._store is not None:
            self.run_id = run
            self._unwritten = None
            self._checkpoints = self._store.join_run(run)
            self._checkpoints.restore_last(self._resume_from_checkpoint)
        # A parent that was restarted may lack the decisions with which this node repeats a round.
        self._make_next_write_wait()

    def finish_run(self) -> None:
        """Mark the run as finished in the checkpoints; see `RunCheckpoints.mark_finished`."""
        if self._checkpoints is not None:
            self._checkpoints.mark_finished()

    def pin_best_round(self, best: int) -> int:
        """Keep the checkpoint with the run's best model so far.

        Args:
            best: the parent's round that started from this model; 0: unknown, which changes
                nothing. Nor does a round after the final base; see `infer_best_round`.

        Returns:
            The round of this node's children that started from the best model; 0: unknown.
        """
        if best > self._total_rounds + 1:
            # All such rounds mean the same, and a region's multiple of a huge one fits no goodbye.
            return self._to_checkpoint_round(self._total_rounds + 2)
        if best:
            self._best = self._to_checkpoint_round(best)
        return self._best

    def hash_final_base(self) -> str:
        """Return the `hash_model` of the base after the last round; "" if the node lacks it."""
        return self._hash_base() if self.start.round > self._total_rounds else ""

    def _read_best_checkpoint(self, arrays: Container[str] | None = None) -> Checkpoint | None:
        """Return the checkpoint with the best base, or else the last one; None: there is none."""
        if self._checkpoints is None:
            return None
        self._checkpoints.pinned_rounds = self._list_pinned_rounds()
        return self._checkpoints.read_best_or_last(arrays)

    @property
    def position(self) -> tuple[int, int]:
        """The node's current round, and how many of that round's voted updates it has applied."""
        return self.start.round, 0

    @property
    def notes_path(self) -> Path | None:
        """The file for recovery data beside the checkpoints; None without checkpoints."""
        return None if self._checkpoints is None else self._checkpoints.notes_path

    # -- the base --------------------------------------------------------------------------------

    def apply_base(self, round_: int, base: Base) -> BaseAck | OutOfSync:
        """Move to the model from which a round starts: the next round, or an earlier one again.

        Returns:
            The acknowledgement; OutOfSync if the base is a change that the node cannot apply.

        Raises:
            PayloadError: if the base is malformed.
            CheckpointError: if the checkpoint cannot be written.
            RunFailed: if too many children fail for the quorum.
        """
        # The base after the last round is the final model; its learning rate is 0.
        check_round_and_step(round_, self._total_rounds + 1)
        lr = decode_learning_rate(base.lr)
        self._wait_for_checkpoint()
        if self._unwritten is not None:
            # While this fails, the node asks for no model. Then it goes on as after a restart.
            self._write_checkpoint(self._unwritten)
            self._restart_round(self.start.round)
        current_round = self.start.round
        self.pin_best_round(base.best)
        self._references = base.references
        self._has_final_base = base.is_final or round_ > self._total_rounds
        self._measures_step = base.measures_step
        if self._has_final_base or base.rests:  # the acknowledgement is the round's last answer
            self._make_next_write_wait()
        has_lost_state = False
        # After a restart or a reconnection, the parent repeats a base that the node has had. A
        # change must not be applied twice, so the node stays or returns to its checkpoint.
        # A parent that measures again has lost the rate, and so begins the run anew.
        if not (base.measures_step and self.start.lr) and (
            (round_ == current_round and not self._has_begun)
            or (round_ <= current_round and self._restart_round(round_))
        ):
            if base.placement or base.selected:
                self._update_placement(base)
            # Before the acknowledgement, which an edge without devices does not reach.
            if round_ > 1 and self._is_other_model(base):
                self._load_base(replace(self.start, lr=lr), base)
            if lr and not self.start.lr:  # the rate is measured, or a finished run is extended
                self._make_next_write_wait()  # the checkpoint without a rate must not come back
                self._begin_with_rate(replace(self.start, lr=lr), base)
        elif base.is_whole or self._can_apply_change(round_, base):
            has_lost_state = self._warn_of_lost_state(base)
            if not self._load_base(replace(self.start, round=round_, lr=lr), base):
                return OutOfSync(*self.position)
        else:
            return OutOfSync(*self.position)
        reply = self._acknowledge_base(base.evaluate)
        if not isinstance(reply, BaseAck):
            return reply
        if has_lost_state:
            reply = replace(reply, has_lost_state=True)
        return reply

    def _is_other_model(self, base: Base) -> bool:
        """Return whether a repeated base has a whole model that differs from the node's.

        A region that has lost its disk begins the round again from its parent's model, which
        differs from the rounded copy that it has sent before.
        """
        return base.is_whole and self._hash_base() != hash_model(decode_whole_model(base)[1])

    def _can_apply_change(self, round_: int, base: Base) -> bool:
        """Return whether the node has the previous base, and need not repeat that round."""
        return 0 < self.start.round == round_ - 1 and not self._must_repeat

    def _warn_of_lost_state(self, base: Base) -> bool:
        """Warn if a change is applied without repeating a round that counted; return whether so.

        A round cannot be repeated once the devices of its cluster are at other edges.
        """
        if not (base.change and base.placement and self._must_repeat):
            return False
        placement = DevicePlacement.from_text(base.placement)
        if self.start.node in placement.behind or self.start.node in placement.skipped:
            return False  # that round is discarded anyway
        log.warning("%s", describe_lost_state(self.start.node, self.start.round))
        return True

    def _restart_round(self, round_: int) -> bool:
        """Restore the checkpoint at the start of a round; return False if it is missing."""
        if self._checkpoints is None:
            return False
        return (
            self._checkpoints.restore(self._to_checkpoint_round(round_), self._restore_checkpoint)
            is not None
        )

    def _write_checkpoint(self, checkpoint: Checkpoint) -> None:
        """Write a checkpoint.

        Raises:
            CheckpointError: if this fails.
        """
        if self._checkpoints is not None:
            self._wait_for_checkpoint()
            self._checkpoints.pinned_rounds = self._list_pinned_rounds()
            self._unwritten = checkpoint
            self._checkpoints.write(checkpoint)
            self._unwritten = None

    def _make_next_write_wait(self) -> None:
        if self._checkpoints is not None:
            self._checkpoints.make_next_write_wait()

    def _wait_for_checkpoint(self) -> None:
        """Wait until the round's checkpoint is on the disk, before the parent can end the round.

        Raises:
            CheckpointError: if it could not be synced; the node then goes on as after a restart.
        """
        if self._checkpoints is not None:
            try:
                self._checkpoints.wait_until_synced()
            except CheckpointError:
                self._checkpoints.restore_last(self._restore_checkpoint)
                raise

    def _list_pinned_rounds(self) -> list[int]:
        """Return the checkpoints to keep: the best, and the last, which may become the best."""
        last = self._to_checkpoint_round(self.start.round) if self.start.round else 0
        return [number for number in (self._best, last) if number]

    # -- what a device, an edge or a region does -------------------------------------------------

    @property
    def _has_begun(self) -> bool:
        """Whether the node has left the start of its round, so a repeated base needs a restore."""
        return False

    @property
    @abstractmethod
    def _must_repeat(self) -> bool:
        """Whether the node must repeat its current round before it can apply the next change."""

    @abstractmethod
    def _hash_base(self) -> str:
        """Return the `hash_model` of the parent's base that the node has."""

    def _update_placement(self, base: Base) -> None:  # noqa: B027
        """Take the placement of a base that the node has had; devices may have been moved since."""

    def _to_checkpoint_round(self, round_: int) -> int:
        """Return the number of the checkpoint at the start of a round."""
        return round_

    @abstractmethod
    def _load_base(self, start: Step, base: Base) -> bool:
        """Apply a new base, and write a checkpoint.

        Returns:
            False if the base is a change, and the previous base is lost.

        Raises:
            PayloadError: if the base is malformed; nothing is changed then.
            CheckpointError: if the checkpoint cannot be written.
        """

    @abstractmethod
    def _begin_with_rate(self, start: Step, base: Base) -> None:
        """Begin a round from a base that has come without a learning rate; write a checkpoint.

        That base is the first one, at which devices have measured the rate, or the final model of a
        run that is extended. A model that comes with `base.change` replaces the final one. It is
        the rounded copy that a region would have sent if the run had been longer from the start.
        """

    @abstractmethod
    def _acknowledge_base(self, evaluate: bool) -> BaseAck | OutOfSync:
        """Prepare the round, and reply to the parent.

        Args:
            evaluate: whether devices evaluate the base.
        """

    @abstractmethod
    def _restore_checkpoint(self, checkpoint: Checkpoint) -> Step:
        """Restore the state at the start of a round, and return the `Step` of that start.

        Raises:
            HierflError: if the checkpoint is of another model or run; nothing is changed then.
        """

    def _resume_from_checkpoint(self, checkpoint: Checkpoint) -> Step:
        """Continue from the last checkpoint of the previous process; see `_restore_checkpoint`."""
        return self._restore_checkpoint(checkpoint)


class InnerNodeFollower(RoundFollower):
    """An edge or a region, which runs its parent's rounds with children of its own.

    Args:
        start, rounds, store: see `RoundFollower`.
        saves_finished_rounds: whether a restarted process goes on from a `FinishedRound`.

    Attributes:
        abstaining: the reason for each device that did not vote in the last step, by name.
    """

    def __init__(
        self, start: Step, rounds: int, store: CheckpointStore | None, saves_finished_rounds: bool
    ) -> None:
        super().__init__(start, rounds, store)
        self._saves_finished_rounds = saves_finished_rounds
        self.abstaining: dict[str, str] = {}
        self._ack: BaseAck | None = None  # once the children are at the base, too
        self._report: Report | None = None  # once the round is finished
        self._is_ready = False  # whether the children are at the round's start
        self._is_restored = False

    def run_round(self, round_: int, parent_opening: bytes) -> Report | OutOfSync:
        """Run a round, and return the report for the parent.

        For a finished round, the same report is returned again, bit for bit.

        Args:
            round_: the round.
            parent_opening: the parent's result of the round's opening.

        Raises:
            PayloadError: if `parent_opening` is malformed.
            CheckpointError: if the round's checkpoint could not be synced.
            RunFailed: if too many children fail for the quorum.
        """
        check_round_and_step(round_, self._total_rounds)
        if round_ != self.start.round:
            return OutOfSync(self.start.round)
        # The report is cached, because the parent asks again if the reply was lost.
        if self._report is None:
            if not self._is_ready:  # after a restart, or when the round has failed before
                self._ack = self._sync_children(evaluate=False)
            self._is_ready = False
            self._report = self._train_round(parent_opening)
            self._wait_for_checkpoint()
            self._save_finished_round(self._report)
        return self._report

    @override
    def join_run(self, run: str) -> None:
        """Join a run, at the end of the last checkpoint's round if that round was finished."""
        has_joined = run == self.run_id
        super().join_run(run)
        if has_joined or self._checkpoints is None:
            return
        if (notes := self._checkpoints.read_notes(FINISHED_ROUND_NOTES)) is None:
            return
        finished = FinishedRound.from_checkpoint(notes)
        if finished.round == self.start.round:
            self._resume_from_round_end(finished.state)
            self._ack = finished.ack
            self._report = finished.report

    def _save_finished_round(self, report: Report) -> None:
        if self._saves_finished_rounds and self._checkpoints is not None:
            assert self._ack is not None, "the children had the round's base"
            state = self._make_round_end_checkpoint()
            finished = FinishedRound(self.start.round, state, self._ack, report)
            self._checkpoints.write_notes(finished.to_checkpoint(), FINISHED_ROUND_NOTES)

    def _remove_finished_round(self) -> None:
        if self._saves_finished_rounds and self._checkpoints is not None:
            self._checkpoints.remove_notes(FINISHED_ROUND_NOTES)

    @override
    def _restart_round(self, round_: int) -> bool:
        self._remove_finished_round()
        return super()._restart_round(round_)

    @override
    def _write_checkpoint(self, checkpoint: Checkpoint) -> None:
        super()._write_checkpoint(checkpoint)
        self._remove_finished_round()  # only now, so that a kill leaves one of the two

    @property
    @override
    def position(self) -> tuple[int, int]:
        """The node's round and 0; a restored first round without a rate counts as no round.

        That round cannot be repeated, so the parent must send its next base whole.
        """
        lacks_rate = self._is_restored and self.start.round == 1 and not self.start.lr
        return 0 if lacks_rate else self.start.round, 0

    @property
    @override
    def _must_repeat(self) -> bool:
        # In a process that was not restarted, the parent has skipped a round without a report.
        return self._is_restored and self._report is None

    @override
    def _acknowledge_base(self, evaluate: bool) -> BaseAck:
        if self._ack is None or self._report is None:
            self._is_ready = False  # stays False if `_sync_children` raises
            self._ack = self._sync_children(evaluate)
            self._is_ready = True
        return self._ack

    def _enter_round(self, start: Step, restored: bool = False) -> Step:
        """Reset this node to the start of a round; its children are synchronized later.

        Args:
            start: the start of the round.
            restored: whether the state is from a checkpoint. The round may have been finished then.
        """
        self.start = start
        self._is_restored = restored
        self._is_ready = False
        self._ack = self._report = None
        return start

    @abstractmethod
    def _make_round_end_checkpoint(self) -> Checkpoint:
        """Return the state after the round that the node has just finished."""

    def _resume_from_round_end(self, checkpoint: Checkpoint) -> None:
        """Continue from the `_make_round_end_checkpoint` of the previous process."""
        self._resume_from_checkpoint(checkpoint)

    @abstractmethod
    def _sync_children(self, evaluate: bool) -> BaseAck:
        """Bring the children to the base, and return the reply to the parent.

        Args:
            evaluate: whether devices evaluate the base.
        """

    @abstractmethod
    def _train_round(self, parent_opening: bytes) -> Report:
        """Run the round with the children, which have its base; see `run_round`."""
