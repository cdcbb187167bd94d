"""A device: applies its edge's decisions, and votes in each step."""

from __future__ import annotations

import logging
import zlib
from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from flwr.app import Context, Message
from flwr.clientapp import ClientApp

from hierfl.algorithms.base import Step
from hierfl.clients.replica import Replica
from hierfl.config import Config
from hierfl.errors import CheckpointError, PayloadError
from hierfl.learning.trainer import Trainer
from hierfl.link import link_pb2 as pb
from hierfl.numerics.client_sampling import sampled_places
from hierfl.planning.plan import Plan
from hierfl.protocol.checkpoint import Checkpoint, InCheckpoint, InMemory, KeptVector
from hierfl.protocol.checkpoint_files import CheckpointStore
from hierfl.protocol.messages import (
    Base,
    BaseAck,
    Redo,
    Redone,
    expect,
    from_content,
    reply,
    round_of,
)
from hierfl.protocol.vectors import F32
from hierfl.rounds.follow import ALONE, Follower, base_app

log = logging.getLogger(__name__)


@dataclass
class Place:
    """The place of a device within a round.

    Attributes:
        rests: whether the device does not take part in the round.
        applied: the number of the round's decisions that it has applied.
        voted: the last step in which it has voted; 0: none.
        weighted: whether it knows its weight in the cluster, which is in a round's first request.
        in_step: whether this process has computed all ballots of the round so far; otherwise it
            must recompute them to restore its state.
        repeated: whether the device has returned to the round's start. If the edge goes on before
            its last vote, then because the edge was restarted, and not because the vote was late.
        contribution: its contribution to the round's opening; None before it is computed.
        evaluated: its evaluation of the base; None before it is computed.
    """

    rests: bool = False
    applied: int = 0
    voted: int = 0
    weighted: bool = False
    in_step: bool = False
    repeated: bool = False
    contribution: bytes | None = None
    evaluated: bytes | None = None


_PAUSED = {"applied": int, "voted": int, "weighted": bool, "in_step": bool, "repeated": bool}
"""The fields of `Place` that `Device.pause` stores, and their types."""


class Device(Follower):
    """A device, which follows its edge's rounds and votes in each step.

    Args:
        name: the device's name.
        config: the federation's resolved configuration.
        plan: the plan for the trainer's model.
        trainer: the model and the device's samples.
        store: stores a checkpoint at the start of each round; None: no checkpoints.

    Attributes:
        config: the same.
        edge: the name of its edge.
        cluster: the names of all devices of this edge.
        algorithm: the algorithm.
        replica: the model.
        place: the place in the round.
    """

    def __init__(
        self,
        name: str,
        config: Config,
        plan: Plan,
        trainer: Trainer,
        store: CheckpointStore | None = None,
    ) -> None:
        made = plan.algorithm.settings
        start = Step(made.seed, name, 0, 0, np.float32(0), zeros=made.zeros)
        tree = config.tree
        self.edge = tree.parent_of(name)
        self.cluster = tree.clusters[self.edge]
        super().__init__(start, config.rounds_of(self.edge), store)
        self.config = config
        self.algorithm = plan.algorithm
        self.replica = Replica(trainer, plan.algorithm, plan.downlink)
        self.place = Place()
        self._is_paced = config.algorithm.round_time is not None
        self._steps = config.algorithm.most_steps
        self._last = self._steps  # the round's last step; with `round_time` the next base says it
        hides = config.is_masked and config.data.is_own  # how many samples it has
        self._examples = 1 if hides else trainer.examples

    @property
    def position(self) -> tuple[int, int]:
        """See `Follower`."""
        return self.start.round, self.place.applied

    # -- the base, see `Follower` ----------------------------------------------------------------

    @property
    def _has_begun(self) -> bool:
        return self.place.voted > 0

    @property
    def _must_repeat(self) -> bool:
        place = self.place
        was_late = place.in_step and not place.repeated
        return place.voted < self._last and not (place.rests or was_late)

    def _follows(self, round_: int, base: Base) -> bool:
        if base.first:
            return self.replica.has_built(base.first)
        self._last = base.steps or self._steps
        return super()._follows(round_, base)

    def _take(self, start: Step, base: Base) -> bool:
        try:
            self.replica.take(base, replace(self.start, step=self.place.applied))
        except CheckpointError as error:  # the weights are not those of any step now
            log.error("%s needs the whole model: %s", start.node, error)
            self.start, self.place = replace(start, round=0), Place()
            return False
        if start.round == 1:  # the state may be of a later round
            self.replica.forget()
        self._begin(start, Place(base.rests, in_step=self.place.in_step))
        return True

    def _go_on(self, start: Step, base: Base) -> None:
        self._begin(start, replace(self.place, rests=base.rests, contribution=None))

    def _begin(self, start: Step, place: Place) -> None:
        self.start, self.place = start, place
        kept = self.replica.pack(self.run_id, start, place.rests)
        self._write(kept)
        self.replica.base = self._kept_base(kept)

    def _gather(self, evaluate: bool) -> BaseAck:
        place, replica = self.place, self.replica
        if place.contribution is None:
            idle = place.rests or self.start.round > self._rounds
            place.contribution = b"" if idle else replica.contribute(self.start)
        if evaluate and place.evaluated is None:
            place.evaluated = replica.evaluate(self.config.evaluate.metric)
        evaluated = (place.evaluated or b"") if evaluate else b""
        return BaseAck(replica.hash, self._examples, place.contribution, evaluated=evaluated)

    def _restore(self, kept: Checkpoint) -> Step:
        self.start, rests = self.replica.restore(kept, self.start)
        self.place = Place(rests, repeated=True)
        self.replica.base = self._kept_base(kept)
        return self.start

    def _kept_base(self, kept: Checkpoint) -> KeptVector:
        """Return the base of a checkpoint, in memory only if none is written."""
        base = kept.arrays["base"]
        if self._files is None:
            return InMemory(base.copy())
        checksum = zlib.crc32(base.astype(F32, copy=False).data)
        return InCheckpoint(self._files.path(kept.round), "base", base.size, checksum)

    # -- the vote --------------------------------------------------------------------------------

    def vote(self, request: pb.StepRequest) -> pb.Ballot | pb.OutOfSync:
        """Apply the new decisions, compute a gradient, and return the ballot.

        A device that was restarted during the round first recomputes its earlier ballots, to
        restore its state. If it has already voted in this step, the edge repeats the round, and the
        device returns to the round's start.

        Raises:
            PayloadError: if a decision is malformed or missing.
        """
        step, decisions = request.step, request.decisions
        expect(request.round, self._rounds, step, self._steps)
        if request.after + len(decisions) != step - 1:
            raise PayloadError(f"{len(decisions)} decisions for step {step}")
        if bool(request.examples) != bool(request.devices):
            raise PayloadError("a request that names no devices or no samples")
        if request.round != self.start.round:
            return self._out_of_sync()
        if step <= self.place.voted and not self._go_back(request.round):
            return pb.OutOfSync()
        place = self.place
        if request.after > place.applied or not (request.examples or place.weighted):
            return self._out_of_sync()
        if request.examples:
            self.replica.accept(request.opening, self.start)
            examples = min(self._examples, request.most_examples or self._examples)
            weight = request.devices * examples / request.examples
            self.start, place.weighted = replace(self.start, weight=weight), True
        self._apply(decisions[place.applied - request.after :], step)
        return self._ballot(step)

    def prepare(self) -> None:
        """Make the minibatch of the next vote while the device waits for the edge."""
        start, voted = self.start, self.place.voted
        last = voted == self._steps
        following = replace(start, round=start.round + last, step=1 if last else voted + 1)
        self.replica.prepare(following)

    def redo(self, round_: int, redo: Redo) -> Redone:
        """Repeat a finished round, which restores the state at its end.

        Raises:
            PayloadError: if a decision is malformed or missing.
        """
        self.vote(
            pb.StepRequest(
                round=round_,
                step=len(redo.decisions) + 1 if self._is_paced else self._steps,
                decisions=redo.decisions,
                examples=redo.examples,
                devices=redo.devices,
                opening=redo.opening,
                most_examples=redo.most_examples,
            )
        )
        return Redone()

    def _out_of_sync(self) -> pb.OutOfSync:
        return pb.OutOfSync(round=self.start.round, applied=self.place.applied)

    def _apply(self, decisions: Sequence[bytes], step: int) -> None:
        """Apply the decisions up to a step; compute the ballots that this process has skipped."""
        place = self.place
        place.in_step |= place.voted == step - 1
        for decision in decisions:
            if not place.in_step and place.voted == place.applied:
                self._ballot(place.applied + 1)
            self.replica.apply(decision, replace(self.start, step=place.applied + 1))
            place.applied += 1

    def _at(self, step: int) -> Step:
        """Return a step of the round, with the device's position among those that take part."""
        start, share = self.start, self.config.algorithm.participation
        places = sampled_places(start.seed, self.edge, start.round, share, len(self.cluster))
        own = self.cluster.index(start.node)
        return replace(start, step=step, device=places.get(own, own), devices=len(places))

    def _ballot(self, step: int) -> pb.Ballot:
        self.place.voted = step
        ballot = self.replica.ballot(self._at(step), self._is_paced or step == self._steps)
        if not self.config.report_loss:
            ballot.ClearField("loss")
        return ballot

    # -- beyond the round ------------------------------------------------------------------------

    def return_to_best(self) -> int:
        """Return to the best base, or else to the last one that the device was given.

        Returns:
            the number of rounds after which the model was this base; 0: there is none.
        """
        kept = self._best_checkpoint()
        if kept is None:
            return 0
        self.replica.restore(kept, self.start)
        return kept.round - 1

    def pause(self) -> Checkpoint:
        """Return the whole state, with which another process can continue the round."""
        place = self.place
        kept = self.replica.paused(self.replica.pack(self.run_id, self.start, place.rests))
        values = {name: getattr(place, name) for name in _PAUSED}
        return replace(kept, values={**kept.values, "weight": self.start.weight, **values})

    def resume(self, paused: Checkpoint) -> None:
        """Restore the state that `pause` has returned.

        Raises:
            CheckpointError: if the checkpoint has another form.
        """
        values: dict[str, Any] = {name: paused.value(name, kind) for name, kind in _PAUSED.items()}
        weight = paused.value("weight", float)
        start, rests = self.replica.restore(paused, self.start)
        self.start = replace(start, weight=weight)
        self.place = Place(rests, **values)


def client_app(device: Device, computing: AbstractContextManager[object] = ALONE) -> ClientApp:
    """Return the app that receives bases; `Device.vote` handles the requests of each step.

    Args:
        device: the device.
        computing: a lock that is held during computations.
    """
    app = base_app(device, computing)

    @app.train("redo")
    def redo(message: Message, context: Context) -> Message:
        content = from_content(Redo, message.content)
        with computing:
            return reply(message, device.redo(round_of(message), content))

    return app
