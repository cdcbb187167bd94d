"""An edge's copy of the global model, which follows the changes that its parent sends."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import numpy as np

from hierfl.algorithms.base import State
from hierfl.codecs import add_decoded
from hierfl.config import Config
from hierfl.errors import PayloadError
from hierfl.numerics.layout import Layout
from hierfl.planning.plan import RunPlan, make_plan
from hierfl.protocol.messages import Base
from hierfl.protocol.vectors import (
    FLOAT32_LE,
    hash_model,
    hash_model_during,
    vector_from_bytes,
    vector_to_bytes,
    view_finite_vector,
)
from hierfl.rounds.follower import decode_whole_model


class ClusterModel:
    """The model from which a cluster's round starts (the base), and the edge's algorithm state.

    An edge builds no model, so `plan`, `weights` and `state` exist only after the first base.

    Attributes:
        plan: the algorithm, codecs and message sizes.
        weights: the base, float32[d]. The array is never modified, so it can be shared.
        state: the edge's algorithm state.
        message: the parent's message, without the model and the edges' payload.
        sends_model: whether the parent's change came with the exact model.
    """

    plan: RunPlan
    weights: np.ndarray
    state: State

    def __init__(self, config: Config) -> None:
        self.message = Base(0)
        self.sends_model = False
        self._config = config
        self._has_model = False
        self._hash = ""  # of `weights`, once it is computed

    @property
    def hash(self) -> str:
        """The `hash_model` of the base."""
        self._hash = self._hash or hash_model(self.weights)
        return self._hash

    def hash_during(self, work: Callable[[], None]) -> None:
        """Compute the base's hash while the function `work` runs, which must not replace it."""
        self._hash = hash_model_during(self.weights, work)

    def apply_base(self, base: Base, is_first_round: bool) -> None:
        """Move to a round's starting model, sent whole or as a change.

        Raises:
            PayloadError: if the base is malformed; nothing is changed then.
        """
        # Only validates the buffers, before any state is changed.
        vector_from_bytes(base.buffers, len(base.buffers) // FLOAT32_LE.itemsize)
        if base.is_whole:
            self._load_whole_model(base, is_first_round)
        else:
            self._apply_change(base)
        self.message = replace(base, model=b"", layout="", edges=b"")
        self.sends_model = bool(base.change and base.model)

    def take_rate(self, base: Base) -> None:
        """Take the learning rate, and any model, from a base that has first come without a rate."""
        if base.change and base.model:
            self._set_weights(view_finite_vector(base.model, self.weights.size).copy())
        self.message = replace(self.message, lr=base.lr)

    def make_message(self, evaluate: bool, measures_step: bool = False) -> Base:
        """Return the parent's message as the devices get it, with the same quantized change."""
        model = vector_to_bytes(self.weights) if self.sends_model else b""
        return replace(
            self.message, model=model, evaluate=evaluate, references=[], measures_step=measures_step
        )

    def resolve_plan(self, layout: Layout, buffers: bytes, is_first_round: bool = False) -> RunPlan:
        """Return the plan for a whole model; raise PayloadError if the run has another layout."""
        if is_first_round or not self._has_model:
            return make_plan(self._config, layout, len(buffers) // FLOAT32_LE.itemsize)
        if layout != self.plan.algorithm.layout:
            raise PayloadError("a model whose layout differs from this run's")
        return self.plan

    def set_model(self, plan: RunPlan, weights: np.ndarray, state: State) -> None:
        """Replace the plan, the base and the algorithm state."""
        self.plan = plan
        self._set_weights(weights)
        self.state = state
        self._has_model = True

    def _set_weights(self, weights: np.ndarray) -> None:
        self.weights = weights
        self._hash = ""

    def _load_whole_model(self, base: Base, is_first_round: bool) -> None:
        layout, weights = decode_whole_model(base)
        plan = self.resolve_plan(layout, base.buffers, is_first_round)
        # If the run starts over, the state of a later round must be discarded.
        keeps_state = self._has_model and not is_first_round
        state = self.state if keeps_state else plan.algorithm.edge_state()
        if base.edges:
            plan.algorithm.receive_all(state, base.edges)
        self.set_model(plan, weights, state)

    def _apply_change(self, base: Base) -> None:
        change = self.plan.downlink.decode(base.change)
        exact = view_finite_vector(base.model, change.size).copy() if base.model else None
        if base.edges:
            self.plan.algorithm.receive(self.state, base.edges)
        self.plan.algorithm.observe(self.state, change)
        self._set_weights(add_decoded(self.weights, change) if exact is None else exact)
