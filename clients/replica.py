"""A device's copy of the model, and its algorithm state."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from hierfl.algorithms import BUILT_IN
from hierfl.algorithms.base import Algorithm, LocalSteps, State, Step, local_steps_of
from hierfl.algorithms.opening import opening_of
from hierfl.algorithms.schedule import from_bits, to_bits
from hierfl.clients.personal import Personal
from hierfl.codecs import AnyCodec
from hierfl.learning.trainer import Trainer
from hierfl.link import link_pb2 as pb
from hierfl.numerics.accelerator import has_finite_norm, is_finite, move_beside, to_host
from hierfl.protocol.checkpoint import Checkpoint, InMemory, KeptVector, state_arrays, to_array
from hierfl.protocol.messages import Base
from hierfl.protocol.vectors import from_bytes, model_hash, to_bytes, whole_from_bytes

_TRAINER = "payload.trainer"
"""The name of the trainer's state in a checkpoint."""


class Replica:
    """Computes bases, gradients and ballots for a `Device`.

    Args:
        trainer: the model and the device's samples.
        algorithm: makes ballots and applies decisions.
        downlink: decodes the change between two bases.

    Attributes:
        base: the base of the round, which was equal to the weights at the round's start.
        hash: its `model_hash`.
        gradients: how many it has computed.
    """

    def __init__(self, trainer: Trainer, algorithm: Algorithm, downlink: AnyCodec) -> None:
        self.base: KeptVector = InMemory(trainer.model.weights)
        self.hash = ""
        self.gradients = 0
        self._trainer = trainer
        self._model = trainer.model
        self._algorithm = algorithm
        self.forget()
        self._downlink = downlink
        self._is_built = True  # the weights are those that the model was built with
        self._opening = opening_of(algorithm)
        self._local_steps = local_steps_of(algorithm)
        self._personal = Personal(self._model, algorithm) if self._model.personal_layout.d else None

    # -- bases -----------------------------------------------------------------------------------

    def has_built(self, first: str) -> bool:
        """Return whether the weights are those of the first base, which has this `model_hash`."""
        return self._is_built and model_hash(self._model.weights) == first

    def take(self, base: Base, at: Step) -> None:
        """Set the weights to a new base, which is a whole model or a change of the last base.

        With `Base.first`, they are the new base; see `has_built`.

        Args:
            base: the message with the base.
            at: the last round, and the number of its decisions that were applied.

        Raises:
            PayloadError: if it is malformed; the state is not changed.
            CheckpointError: if the last base cannot be read; a whole model is needed then.
        """
        weights = self._model.weights
        buffers = from_bytes(base.buffers, self._model.buffer_layout.d)
        self._is_built = False
        if base.first:
            pass
        elif base.model:
            weights[:] = whole_from_bytes(base.model, weights.size)
        else:
            self._model.release_gradient()
            change = self._downlink.decode(base.change)
            for block, last in self.base.read():
                weights[block] -= last
            self._algorithm.learn(self.state, weights, change, at)
            for block, last in self.base.read():
                np.add(last, change[block], out=weights[block])
        self._model.set_buffers(buffers)
        self.hash = base.first or model_hash(weights)

    def forget(self) -> None:
        """Reset the algorithm state."""
        self.state = self._moved(self._algorithm.device_state())

    def evaluate(self, metric: str) -> bytes:
        """Evaluate the base on the samples that the device holds out; b"" if there are none.

        The weights must be at the base.

        Args:
            metric: the metric whose worst value is reported.
        """
        found = self._trainer.evaluate(metric)
        return b"" if found is None else found.to_bytes()

    # -- a round ---------------------------------------------------------------------------------

    def contribute(self, at: Step) -> bytes:
        """Return the contribution to the round's opening, or b"" if its gradient is not finite.

        The model's buffers are not changed.
        """
        batches = self._opening.opening_batches
        if not batches:
            return b""
        buffers, draw = self._model.buffers(), at.draw("opening")
        total = move_beside(self._home, np.zeros(self._model.layout.d, np.float32))
        self._model.enter()
        for _ in range(batches):
            self._trainer.gradient(draw)
            self.gradients += 1
            total += move_beside(self._home, self._model.gradient)
        self._model.set_buffers(buffers)
        total /= np.float32(batches)
        return self._opening.contribute(total, at) if is_finite(total) else b""

    def accept(self, answer: bytes, at: Step) -> None:
        """Handle the edge's reply in the round's opening; see `RoundOpening.accept`."""
        self._opening.accept(self.state, answer, at)

    def apply(self, decision: bytes, at: Step) -> None:
        """Apply a decision; see `Algorithm.apply`."""
        self._algorithm.apply(self._model.weights, decision, at)

    def ballot(self, at: Step, last: bool) -> pb.Ballot:
        """Return the ballot for a step, computed at the current weights.

        If the gradient's norm or the loss is not finite, the device abstains, and its state is not
        changed. Ballots made of larger gradients could overflow at the edge, which refuses them.

        Args:
            at: the step.
            last: whether it is the last step of the round, whose ballot has the model's buffers.
        """
        if self._local_steps == 1:
            made = self._make(at)
        else:
            weights, state = self._model.weights.copy(), _copy(self.state)
            made = self._make(at)
            self._model.weights[:] = weights
            self.state = state if made is None else self.state
        reply = pb.Ballot(round=at.round, step=at.step)
        if made is None:
            where = f"round {at.round}, step {at.step}"
            reply.abstains = f"its gradient of {where} is not finite, or its norm is above 1.8e19"
            return reply
        reply.ballot, reply.loss = made
        if last:
            reply.buffers = to_bytes(self._model.buffers())
        return reply

    def prepare(self, at: Step) -> None:
        """Make the minibatch of a step in advance."""
        self._trainer.prepare(at.draw("minibatch"))

    def _make(self, at: Step) -> tuple[bytes, float] | None:
        """Return the algorithm's ballot and the mean loss, or None if something is not finite."""
        steps, parameters, total = self._local_steps, self._model.parameters, 0.0
        draw = at.draw("minibatch")
        self._model.enter()
        own = self._personal
        for left in reversed(range(steps)):
            loss = self._trainer.gradient(draw)
            self.gradients += 1
            gradient = move_beside(self._home, self._model.gradient)
            if not (np.isfinite(loss) and has_finite_norm(gradient)):
                return None
            if own is not None:
                if not own.has_finite_gradient:
                    return None
                own.step(at)
            total += loss
            if left and isinstance(self._algorithm, LocalSteps):
                weights = move_beside(self._home, parameters)
                self._algorithm.local_step(self.state, weights, gradient, at)
                if weights is not parameters:
                    parameters[:] = move_beside(parameters, weights)
        return self._algorithm.ballot(self.state, gradient, at), total / steps

    # -- what is kept ----------------------------------------------------------------------------

    def pack(self, run: str, at: Step, rests: bool) -> Checkpoint:
        """Return the state at the start of a round; arrays are not copied.

        Args:
            run: the run's identifier.
            at: the round's start.
            rests: whether the device does not take part in the round.
        """
        arrays = {"base": self._model.weights, "buffers": self._model.buffers()}
        if self._personal is not None:
            arrays |= self._personal.arrays()
        if trainer := self._trainer.state():
            arrays[_TRAINER] = to_array(trainer)
        arrays |= state_arrays(_on_host(self.state))
        return Checkpoint(run, at.round, arrays, {"lr": to_bits(at.lr), "rests": rests})

    def paused(self, kept: Checkpoint) -> Checkpoint:
        """Return a checkpoint in the middle of a round, which has the base and the weights."""
        base = np.empty_like(self._model.weights)
        for block, part in self.base.read():
            base[block] = part
        return replace(kept, arrays={**kept.arrays, "base": base, "weights": self._model.weights})

    def restore(self, kept: Checkpoint, at: Step) -> tuple[Step, bool]:
        """Undo `pack`; return the round's start, and whether the device rests in this round.

        Args:
            kept: the checkpoint.
            at: any step of this device.

        Raises:
            CheckpointError: if it belongs to another model or algorithm; the state is not changed.
        """
        d, arrays = (self._model.layout.d,), kept.arrays
        base = kept.array("base", np.float32, d)
        buffers = kept.array("buffers", np.float32, (self._model.buffer_layout.d,))
        state = kept.state_like(_on_host(self.state))
        weights = kept.array("weights", np.float32, d) if "weights" in arrays else base
        lr, rests = from_bits(kept.value("lr", int)), kept.value("rests", bool)
        self._trainer.restore(kept.payload(_TRAINER) if _TRAINER in arrays else b"")
        if self._personal is not None:
            self._personal.restore(arrays)
        self._is_built = False
        self.base, self.state = InMemory(base), self._moved(state)
        self.hash = model_hash(base)
        self._model.set_buffers(buffers)
        self._model.weights[:] = weights
        return replace(at, round=kept.round, step=0, lr=lr, weight=1.0), rests

    @property
    def _home(self) -> np.ndarray:
        """A vector that is where those of the algorithm are; a user's own may need NumPy."""
        built_in = type(self._algorithm) in BUILT_IN.values()
        return self._model.gradient if built_in else self._model.weights

    def _moved(self, state: State) -> State:
        return {name: move_beside(self._home, array) for name, array in state.items()}


def _copy(state: State) -> State:
    return {name: array.copy() for name, array in state.items()}


def _on_host(state: State) -> State:
    return {name: to_host(array) for name, array in state.items()}
