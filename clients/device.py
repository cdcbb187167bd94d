"""A device: applies its edge's decisions, and votes in each step."""

from __future__ import annotations

import logging
import zlib
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np
from flwr.app import Context, Message
from flwr.clientapp import ClientApp

from hierfl.algorithms.base import Step
from hierfl.checkpoint.state import Checkpoint
from hierfl.checkpoint.store import CheckpointStore
from hierfl.checkpoint.stored_vector import InMemoryVector, OnDiskVector, StoredVector
from hierfl.clients.masked_sums import MaskedSumResponder
from hierfl.clients.replica import BaseReplica, ModelReplica
from hierfl.clients.shared_replica import SharedModel, SharedReplica
from hierfl.clients.trainer import GradientTrainer
from hierfl.config import Config
from hierfl.errors import CheckpointError, PayloadError
from hierfl.link import link_pb2 as pb
from hierfl.link.frames import REVISION_ACCEPTS_WARNINGS
from hierfl.numerics.client_sampling import rank_encoded_positions, rank_sampled_devices
from hierfl.planning.plan import RunPlan
from hierfl.protocol.adaptation_sums import AdaptationSums
from hierfl.protocol.evaluation_sums import EvaluationSums
from hierfl.protocol.messages import (
    AdaptRequest,
    AdaptStatus,
    Base,
    BaseAck,
    OutOfSync,
    Redo,
    Redone,
    SumRequest,
    check_round_and_step,
    from_record_dict,
    make_reply,
    parse_round,
)
from hierfl.protocol.model_warnings import PRIVATE_MODEL_WARNING
from hierfl.protocol.placement import DevicePlacement
from hierfl.protocol.privacy_history import encode_history
from hierfl.protocol.vectors import FLOAT32_LE
from hierfl.rounds.evaluation_history import DeviceEvaluationHistory
from hierfl.rounds.follower import NO_LOCK, RoundFollower, make_base_app
from hierfl.rounds.outcome import Outcome, decide_outcome
from hierfl.secure.array_sums import NamedArrays

if TYPE_CHECKING:  # the gateway of boards uses this module without torch
    from hierfl.clients.privacy_ledger import PrivacyLedger

log = logging.getLogger(__name__)


@dataclass
class DeviceRoundState:
    """A device's progress within the current round.

    Attributes:
        rests: whether the device is not sampled for the round.
        applied: the number of the round's decisions that the device has applied.
        voted: the last step in which the device has voted; 0: none.
        weighted: whether the device knows its weight in the cluster, from the round's first
            request.
        in_step: whether this process has computed all ballots of the round so far; otherwise it
            must recompute them to restore the algorithm state.
        repeated: whether the device has returned to the round's start. If the edge then moves on
            before the device's last vote, the cause is a restart of the edge, not a late vote.
        contribution: the device's contribution to the round's opening; None before it is computed.
        evaluated: the device's evaluation of the base; None before it is computed.
    """

    rests: bool = False
    applied: int = 0
    voted: int = 0
    weighted: bool = False
    in_step: bool = False
    repeated: bool = False
    contribution: bytes | None = None
    evaluated: bytes | None = None


_PAUSED_FIELDS = {"applied": int, "voted": int, "weighted": bool, "in_step": bool, "repeated": bool}
"""The fields of `DeviceRoundState` that `TrainingDevice.export_state` stores, with types."""


class TrainingDevice(RoundFollower):
    """A device, which follows its edge's rounds and votes in each step.

    Args:
        name: the device's name.
        config: the federation's resolved configuration.
        plan: the algorithm, codecs and message sizes for the trainer's model.
        trainer: the model and the device's samples, or a replica that makes its ballots elsewhere.
        store: stores a checkpoint at the start of each round; None: no checkpoints.
        ledger: counts the device's privacy budget across runs; None: only the cloud counts it.
        shared_model: the model that the devices of this process share; None: the trainer's is used.

    Attributes:
        config: the federation's resolved configuration.
        edge: the name of the edge at which the device is in the current round.
        cluster: the names of all devices at this edge.
        placement: the part of the round's placement that concerns this edge; empty if devices
            cannot move.
        algorithm: the training algorithm.
        replica: the device's copy of the model, with its algorithm state.
        round_state: the device's progress within the current round.
        answer_adaptation: set by an `AdaptationWorker`; by default, the device does not adapt.
        on_new_run: called with the identifier of a run before the device joins it.
        adaptation_sums: with `secure-sum`, its comparison of models, once it has adapted.
        masked_sums: answers the requests for secure sums of metrics.
    """

    def __init__(
        self,
        name: str,
        config: Config,
        plan: RunPlan,
        trainer: GradientTrainer | BaseReplica,
        store: CheckpointStore | None = None,
        ledger: PrivacyLedger | None = None,
        shared_model: SharedModel | None = None,
    ) -> None:
        settings = plan.algorithm.settings
        start = Step(settings.seed, name, 0, 0, np.float32(0), zeros=settings.zeros)
        tree = config.tree
        self.edge = tree.parent_of(name)
        self.cluster: Sequence[str] = tree.clusters[self.edge]
        self.placement = DevicePlacement()
        self._own_edge = self.edge
        self._evaluation_history = DeviceEvaluationHistory(name)
        self._selected = ""  # `Base.selected` of the round
        self._devices_by_edge = tree.clusters if config.moves_devices else {}
        super().__init__(start, config.rounds_of(self.edge), store)
        self.config = config
        self.algorithm = plan.algorithm
        buffer_patterns = () if config.personal_buffers == "shared" else config.personal
        if isinstance(trainer, BaseReplica):
            self.replica = trainer
        elif shared_model is None:
            self.replica = ModelReplica(trainer, plan.algorithm, plan.downlink, buffer_patterns)
        else:
            self.replica = SharedReplica(trainer, plan.algorithm, plan.downlink, shared_model)
        self.answer_adaptation: Callable[[AdaptRequest], AdaptStatus] = lambda _: AdaptStatus()
        self.on_new_run: Callable[[str], None] = lambda run: None
        self.adaptation_sums = AdaptationSums()
        self.masked_sums = MaskedSumResponder(self)
        self._trainer = self.replica.trainer
        self._logged_warnings = 0
        self._ledger = ledger
        if ledger is not None:
            ledger.attach(self._trainer)
        self.round_state = DeviceRoundState()
        self._has_round_time = config.algorithm.round_time is not None
        self._max_steps = config.algorithm.most_steps
        # The round's last step. With `round_time`, it is known only from the next base.
        self._last_step = self._max_steps
        hides_sample_count = config.is_masked and config.data.is_own
        self._examples = 1 if hides_sample_count else self._trainer.examples

    @property
    def position(self) -> tuple[int, int]:
        """The device's current round, and how many of that round's voted updates it has applied."""
        return self.start.round, self.round_state.applied

    # -- moves between edges ---------------------------------------------------------------------

    def find_edge(self, placement: DevicePlacement) -> str:
        """Return the edge at which a placement has this device."""
        return placement.away.get(self.start.node, self._own_edge)

    def _set_placement(self, placement: DevicePlacement) -> None:
        if not self.config.moves_devices:
            return
        edge = self.find_edge(placement)
        if edge not in self._devices_by_edge:
            raise PayloadError("a placement with an unknown edge")
        self.edge = edge
        self.cluster = placement.list_devices(edge, self._devices_by_edge[edge])
        self.placement = replace(placement, serial=max(placement.serial, self.placement.serial))

    def _join_placed_cluster(self, base: Base) -> None:
        """Join the cluster that a base names, and forget what belongs to another cluster."""
        self._set_placement(DevicePlacement.from_text(base.placement))
        self._selected = base.selected
        if self.placement.is_new_at_edge(self.start.node):
            self.algorithm.renew_device_state(self.replica.state)

    def _update_placement(self, base: Base) -> None:
        before = (self.placement, self._selected)
        self._join_placed_cluster(base)
        if (self.placement, self._selected) != before or base.rests != self.round_state.rests:
            self._begin_round(self.start, DeviceRoundState(base.rests, repeated=True))

    def apply_base(self, round_: int, base: Base) -> BaseAck | OutOfSync:
        """Move to a round's starting model, after undoing a round that has not counted."""
        last_counted = DevicePlacement.from_text(base.placement).behind.get(self.start.node, round_)
        if last_counted < self.start.round < round_ and self._has_begun:
            self._restart_round(self.start.round)
        reply = super().apply_base(round_, base)
        if base.references and isinstance(reply, BaseAck) and reply.evaluated:
            return self._evaluation_history.add_round(base.references, self.edge, reply)
        return reply

    # -- the base, see `RoundFollower` -------------------------------------------------------------

    @property
    def _has_begun(self) -> bool:
        return self.round_state.voted > 0

    @property
    def _must_repeat(self) -> bool:
        state = self.round_state
        # A device that was merely too slow has lost no state, so it need not repeat the round.
        was_late = state.in_step and not state.repeated
        return state.voted < self._last_step and not (state.rests or was_late)

    def _hash_base(self) -> str:
        return self.replica.hash

    def _warn_of_lost_state(self, base: Base) -> bool:
        # A device that was too slow for any vote has not gone back to a checkpoint.
        return self.round_state.repeated and super()._warn_of_lost_state(base)

    def _can_apply_change(self, round_: int, base: Base) -> bool:
        if base.first:
            return self.replica.has_initial_model(base.first)
        self._last_step = base.steps or self._max_steps
        # A device's new edge cannot repeat a round that the device had in another cluster.
        if DevicePlacement.from_text(base.placement).is_new_at_edge(self.start.node):
            return 0 < self.start.round == round_ - 1
        return super()._can_apply_change(round_, base)

    def _load_base(self, start: Step, base: Base) -> bool:
        try:
            self.replica.apply_base(base, replace(self.start, step=self.round_state.applied))
        except CheckpointError as error:  # the weights may be partly updated, and so unusable
            log.error("%s needs the whole model: %s", start.node, error)
            self.start = replace(start, round=0)
            self.round_state = DeviceRoundState()
            return False
        if start.round == 1:  # if the run starts over, discard the state of later rounds
            self.replica.reset_algorithm_state()
        self._join_placed_cluster(base)
        self._begin_round(start, DeviceRoundState(base.rests, in_step=self.round_state.in_step))
        return True

    def _continue_finished_run(self, start: Step, base: Base) -> None:
        if base.change and base.model:
            self.replica.apply_base(replace(base, change=b""), start)
        self._begin_round(start, replace(self.round_state, rests=base.rests, contribution=None))

    def _begin_round(self, start: Step, round_state: DeviceRoundState) -> None:
        self.start = start
        self.round_state = round_state
        checkpoint = self.replica.to_checkpoint(self.run_id, start, round_state.rests)
        if self.config.moves_devices:
            values = {**checkpoint.values, "placement": self.placement.to_text()}
            checkpoint = replace(checkpoint, values=values)
        self._write_checkpoint(self._add_selection(checkpoint))
        self.replica.base = self._make_stored_base(checkpoint)

    def _add_selection(self, checkpoint: Checkpoint) -> Checkpoint:
        if not self._selected:
            return checkpoint
        return replace(checkpoint, values={**checkpoint.values, "selected": self._selected})

    def _acknowledge_base(self, evaluate: bool) -> BaseAck:
        round_state = self.round_state
        replica = self.replica
        if round_state.contribution is None:
            idle = round_state.rests or self.start.round > self._total_rounds
            round_state.contribution = (
                b"" if idle else replica.compute_opening_contribution(self.start)
            )
        evaluated = self._evaluate_base() if evaluate and not self.config.is_masked else b""
        return BaseAck(
            replica.hash,
            self._examples,
            round_state.contribution,
            evaluated=evaluated,
            privacy=[] if self._ledger is None else encode_history(self._ledger.history),
            warnings=self._check_model_state(),
        )

    def _check_model_state(self) -> list[str]:
        """Log new warnings about the user's model, and return all that the parent may learn."""
        lines = self.replica.check_state(self._has_final_base)
        # What has changed can depend on the samples.
        is_withheld = self.config.is_noisy
        is_shown = not is_withheld and self.parent_revision >= REVISION_ACCEPTS_WARNINGS
        for line in lines[self._logged_warnings :]:
            log.log(logging.INFO if is_shown else logging.WARNING, "%s: %s", self.start.node, line)
        self._logged_warnings = len(lines)
        return [PRIVATE_MODEL_WARNING] if lines and is_withheld else lines

    def _evaluate_base(self) -> bytes:
        """Return the evaluation of the round's base; b"" if there is none, or it is too late."""
        round_state = self.round_state
        if round_state.evaluated is None and not self._has_begun:
            is_former = self.config.repeat is not None and self.start.round == 1
            self._trainer.has_final_model = self.start.round > self._total_rounds
            round_state.evaluated = self.replica.evaluate(self.config.evaluate.metric, is_former)
        return round_state.evaluated or b""

    def collect_summed_arrays(self, topic: str) -> NamedArrays:
        """Return what the device adds to a secure sum, one of `SUM_TOPICS`; it may be nothing."""
        if topic == "adaptation":
            return self.adaptation_sums.to_arrays()
        evaluated = self._evaluate_base()
        return EvaluationSums.from_bytes(evaluated).to_arrays() if evaluated else {}

    def _restore_checkpoint(self, checkpoint: Checkpoint) -> Step:
        self.start, rests = self.replica.restore_checkpoint(checkpoint, self.start)
        self._set_placement(DevicePlacement.from_text(str(checkpoint.values.get("placement", ""))))
        self._selected = str(checkpoint.values.get("selected", ""))
        self.round_state = DeviceRoundState(rests, repeated=True)
        self.replica.base = self._make_stored_base(checkpoint)
        return self.start

    def _make_stored_base(self, checkpoint: Checkpoint) -> StoredVector:
        """Return a checkpoint's base as a reference to the file; a copy if there is no file."""
        base = checkpoint.arrays["base"]
        if self._checkpoints is None:
            return InMemoryVector(base.copy())
        checksum = zlib.crc32(base.astype(FLOAT32_LE, copy=False).data)
        return OnDiskVector(
            self._checkpoints.get_path(checkpoint.round), "base", base.size, checksum
        )

    # -- the vote --------------------------------------------------------------------------------

    def vote(self, request: pb.StepRequest) -> pb.Ballot | pb.OutOfSync:
        """Apply the edge's new vote results, compute a gradient, and return the device's ballot.

        A device that was restarted during the round first recomputes its earlier ballots, to
        restore its state. If it has already voted in this step, the edge repeats the round, and the
        device returns to the round's start.

        Raises:
            PayloadError: if a decision is malformed or missing.
            CheckpointError: if the round's checkpoint could not be synced.
        """
        step = request.step
        decisions = request.decisions
        check_round_and_step(request.round, self._total_rounds, step, self._max_steps)
        if request.after + len(decisions) != step - 1:
            raise PayloadError(f"{len(decisions)} decisions for step {step}")
        if bool(request.examples) != bool(request.devices):
            raise PayloadError("a request that names no devices or no samples")
        if request.round != self.start.round:
            return self._make_out_of_sync_reply()
        # A second vote in the same step would update the algorithm state twice.
        if step <= self.round_state.voted and not self._restart_round(request.round):
            return pb.OutOfSync()
        round_state = self.round_state
        if request.after > round_state.applied or not (request.examples or round_state.weighted):
            return self._make_out_of_sync_reply()
        if request.examples:
            self.replica.accept_opening_answer(request.opening, self.start)
            examples = min(self._examples, request.most_examples or self._examples)
            weight = request.devices * examples / request.examples
            self.start = replace(self.start, weight=weight)
            round_state.weighted = True
        self._apply_decisions(decisions[round_state.applied - request.after :], step)
        return self._compute_ballot(step)

    def prefetch_minibatch(self) -> None:
        """Make the minibatch of the next vote while the device waits for the edge."""
        start = self.start
        voted = self.round_state.voted
        last = voted == self._max_steps
        next_step = replace(start, round=start.round + last, step=1 if last else voted + 1)
        self.replica.prefetch_minibatch(next_step)

    def redo_round(self, round_: int, redo: Redo) -> Redone:
        """Repeat a finished round, which restores the state at its end.

        Raises:
            PayloadError: if a decision is malformed or missing.
        """
        self.vote(
            pb.StepRequest(
                round=round_,
                step=len(redo.decisions) + 1 if self._has_round_time else self._max_steps,
                decisions=redo.decisions,
                examples=redo.examples,
                devices=redo.devices,
                opening=redo.opening,
                most_examples=redo.most_examples,
            )
        )
        return Redone()

    def _make_out_of_sync_reply(self) -> pb.OutOfSync:
        return pb.OutOfSync(round=self.start.round, applied=self.round_state.applied)

    def _apply_decisions(self, decisions: Sequence[bytes], step: int) -> None:
        """Apply the decisions before `step`; after a restart, also recompute the lost ballots."""
        round_state = self.round_state
        round_state.in_step |= round_state.voted == step - 1
        for decision in decisions:
            # The ballot is discarded: it is computed for its effect on the algorithm state.
            if not round_state.in_step and round_state.voted == round_state.applied:
                self._compute_ballot(round_state.applied + 1)
            self.replica.apply_decision(decision, replace(self.start, step=round_state.applied + 1))
            round_state.applied += 1

    def _make_step(self, step: int) -> Step:
        """Return the `Step` of a step number, with the device's rank among the sampled devices."""
        start = self.start
        share = self.config.algorithm.participation
        ranks = (
            rank_encoded_positions(self._selected)
            if self._selected
            else rank_sampled_devices(start.seed, self.edge, start.round, share, len(self.cluster))
        )
        position = self.cluster.index(start.node)
        return replace(start, step=step, device=ranks.get(position, position), devices=len(ranks))

    def _compute_ballot(self, step: int) -> pb.Ballot:
        self.round_state.voted = step
        ballot = self.replica.compute_ballot(
            self._make_step(step), self._has_round_time or step == self._max_steps
        )
        if step == self._max_steps:
            self._wait_for_checkpoint()
        if not self.config.report_loss:
            ballot.ClearField("loss")
        return ballot

    # -- beyond the round ------------------------------------------------------------------------

    def join_run(self, run: str) -> None:
        """Join a run, after calling `on_new_run` unless the device has joined it already."""
        if run != self.run_id:
            self.on_new_run(run)
        super().join_run(run)

    def finish_run(self) -> None:
        """Mark the run as finished, in the checkpoints and in the privacy ledger."""
        super().finish_run()
        if self._ledger is not None:
            self._ledger.finish_run()

    def restore_best_base(self) -> int:
        """Load the run's best model, or else the last one received, from its checkpoint.

        Returns:
            The number of rounds for which this model was trained; 0 if there is no checkpoint.
        """
        checkpoint = self._read_best_checkpoint()
        if checkpoint is None:
            return 0
        self.replica.restore_checkpoint(checkpoint, self.start)
        return checkpoint.round - 1

    def find_outcome(self, best: int) -> Outcome:
        """Return how the run has ended for the device; `best` is from `infer_best_round`."""
        self.pin_best_round(best)
        checkpoint = self._read_best_checkpoint()
        # No round begins with the last base, unless the run stops early.
        may_be_last = not self.start.lr or self.config.evaluate.decides
        return decide_outcome(best, checkpoint.round - 1 if checkpoint else 0, may_be_last)

    def read_final_checkpoint(self, best: int) -> Checkpoint | None:
        """Return the checkpoint with the run's new model, if there is one; see `find_outcome`."""
        return self._read_best_checkpoint() if self.find_outcome(best) is Outcome.HELD else None

    def export_state(self) -> Checkpoint:
        """Return the whole state, with which another process can continue the round."""
        round_state = self.round_state
        checkpoint = self.replica.add_mid_round_state(
            self.replica.to_checkpoint(self.run_id, self.start, round_state.rests)
        )
        checkpoint = self._add_selection(checkpoint)
        values = {name: getattr(round_state, name) for name in _PAUSED_FIELDS}
        return replace(
            checkpoint, values={**checkpoint.values, "weight": self.start.weight, **values}
        )

    def import_state(self, checkpoint: Checkpoint) -> None:
        """Restore the state that `export_state` has returned.

        Raises:
            CheckpointError: if the checkpoint lacks a value, or belongs to another model.
        """
        values: dict[str, Any] = {
            name: checkpoint.get_value(name, kind) for name, kind in _PAUSED_FIELDS.items()
        }
        weight = checkpoint.get_value("weight", float)
        start, rests = self.replica.restore_checkpoint(checkpoint, self.start)
        self.start = replace(start, weight=weight)
        self._selected = str(checkpoint.values.get("selected", ""))
        self.round_state = DeviceRoundState(rests, **values)


def make_device_app(
    device: TrainingDevice, compute_lock: AbstractContextManager[object] = NO_LOCK
) -> ClientApp:
    """Return a device's ClientApp, which loads models and repeats rounds; steps go to `vote`.

    Args:
        device: the device.
        compute_lock: a lock that is held during computations.
    """
    app = make_base_app(device, compute_lock)

    @app.train("redo")
    def redo(message: Message, context: Context) -> Message:
        content = from_record_dict(Redo, message.content)
        with compute_lock:
            return make_reply(message, device.redo_round(parse_round(message), content))

    @app.train("sum")
    def add_to_sum(message: Message, context: Context) -> Message:
        request = from_record_dict(SumRequest, message.content)
        with compute_lock:
            return make_reply(message, device.masked_sums.answer(parse_round(message), request))

    @app.train("adapt")
    def adapt(message: Message, context: Context) -> Message:
        request = from_record_dict(AdaptRequest, message.content)
        return make_reply(message, device.answer_adaptation(request))

    return app
