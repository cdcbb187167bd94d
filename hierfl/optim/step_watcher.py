"""Watches which parameters an app's optimizers train, and finds them among a message's arrays.

An optimizer does not know the names of its parameters, and a message has named arrays but not the
model's tensors. So parameters and arrays are matched by their values.
"""

from __future__ import annotations

import zlib
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from flwr.app import RecordDict
from numpy.typing import NDArray
from torch import Tensor
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from hierfl.flower.compression.arrays import NUMPY_STYPE, read_floats, read_shape_and_dtype
from hierfl.flower.link.cluster_vote import MAX_NODE_WEIGHT
from hierfl.flower.link.vote_channel import VoteChannel, find_vote_channel
from hierfl.flower.older_messages import OLDER_WEIGHT_KEY
from hierfl.flower.strategy_checks import DEFAULT_WEIGHT_KEY
from hierfl.learning.runtime.joint_copies import HOST, copy_to_host
from hierfl.optim import voter
from hierfl.optim.tensor_bits import view_as_real

MAX_WATCHED_MODELS = 8
"""A watched tensor lives until the reply, and meta-learning copies its model without end."""


class NamedArray(NamedTuple):
    """An array of a message; complex numbers are a last axis of length 2."""

    record: str
    name: str
    values: NDArray[Any]


@dataclass(eq=False)
class WatchedParameter:
    """A parameter of an optimizer that has stepped.

    Attributes:
        key: the parameter's shape, and how many parameters of that shape came before it. An app
            builds its model anew for each message, and this key is what stays.
        tensor: the parameter.
        began_at_zero: whether all its values were 0 before its first step.
        steps: the steps in which it was not frozen.
        is_in_step: whether a step has begun that has not been counted.
    """

    key: str
    tensor: Tensor
    began_at_zero: bool = False
    steps: int = 0
    is_in_step: bool = False


class StepWatcher:
    """Follows the optimizers during one train message. A subclass acts on what it sees.

    Args:
        channel: the vote channel of the train message.
        request: the message's content, before the app gets it.

    Attributes:
        channel: the vote channel of the train message.
        request_arrays: the message's arrays of floats.
    """

    def __init__(self, channel: VoteChannel, request: RecordDict) -> None:
        self.channel = channel
        self.request_arrays = list_float_arrays(request)
        self._request_shapes = Counter(array.values.shape for array in self.request_arrays)
        self._watched_shapes = Counter[tuple[int, ...]]()
        self._parameters: dict[Tensor, WatchedParameter] = {}

    def handle_new_parameters(self, parameters: Sequence[WatchedParameter]) -> None:
        """Is called before a step, with the optimizer's parameters that were in no earlier step."""

    def prepare_step(self, parameters: Sequence[WatchedParameter]) -> None:
        """Is called before a step, with its optimizer's parameters."""

    def handle_step(self, parameters: tuple[WatchedParameter, ...]) -> None:
        """Is called right after a step, with the optimizer's parameters that are not frozen."""

    def list_trained_parameters(self) -> list[WatchedParameter]:
        """Return the parameters that were in a step, in the order of their appearance."""
        return [parameter for parameter in self._parameters.values() if parameter.steps]

    @contextmanager
    def watch_steps(self) -> Iterator[None]:
        """Watch the optimizers' steps within the block, if `report_all_steps` is active."""
        _watchers[self.channel] = self
        try:
            yield
        finally:
            del _watchers[self.channel]

    def open_step(self, optimizer: Optimizer) -> None:
        """Note an optimizer's parameters, before its step."""
        voter.note_own_noise(optimizer, self.channel)
        new = self._watch_new_parameters(optimizer)
        if new:
            have_values = copy_to_host([parameter.tensor.any() for parameter in new])
            for parameter, has_values in zip(new, have_values, strict=True):
                parameter.began_at_zero = not has_values
            self.handle_new_parameters(new)
        parameters = self._list_watched(optimizer)
        for parameter in parameters:
            parameter.is_in_step = True
        self.prepare_step(parameters)

    def close_step(self, optimizer: Optimizer) -> None:
        """Count an optimizer's step, after the step.

        If a wrapper or a subclass steps around an inner step, only the inner step counts.
        """
        trained = []
        for parameter in self._list_watched(optimizer):
            # Master weights get their `grad` by assignment, and need not require one.
            is_trained = parameter.tensor.requires_grad or voter.has_gradient(parameter.tensor)
            if parameter.is_in_step and is_trained:
                parameter.steps += 1
                trained.append(parameter)
            parameter.is_in_step = False
        self.handle_step(tuple(trained))

    def _watch_new_parameters(self, optimizer: Optimizer) -> list[WatchedParameter]:
        new = []
        for tensor in voter.list_parameters(optimizer):
            if tensor in self._parameters or is_lazy(tensor) or tensor.layout != torch.strided:
                continue
            shape = tuple(view_as_real(tensor).shape)
            number = self._watched_shapes[shape]
            if tensor.numel() and number < MAX_WATCHED_MODELS * max(self._request_shapes[shape], 1):
                self._watched_shapes[shape] += 1
                self._parameters[tensor] = WatchedParameter(f"{shape} {number}", tensor)
                new.append(self._parameters[tensor])
        return new

    def _list_watched(self, optimizer: Optimizer) -> list[WatchedParameter]:
        return [*filter(None, map(self._parameters.get, voter.list_parameters(optimizer)))]


_watchers: dict[VoteChannel, StepWatcher] = {}


@contextmanager
def report_all_steps() -> Iterator[None]:
    """Within the block, show each optimizer's steps to the watcher of the train message."""
    with (
        register_optimizer_step_pre_hook(_open_step),
        register_optimizer_step_post_hook(_close_step),
    ):
        yield


def _find_watcher(optimizer: Optimizer) -> StepWatcher | None:
    # LBFGS estimates the curvature from its own moves, so nothing else may move its weights.
    if isinstance(optimizer, torch.optim.LBFGS):
        return None
    channel = find_vote_channel()
    return None if channel is None else _watchers.get(channel)


@voter.exclude_from_compilation
def _open_step(optimizer: Optimizer, *arguments: object) -> None:
    if (watcher := _find_watcher(optimizer)) is not None:
        with watcher.channel.lock:
            watcher.open_step(optimizer)


@voter.exclude_from_compilation
def _close_step(optimizer: Optimizer, *arguments: object) -> None:
    if (watcher := _find_watcher(optimizer)) is not None:
        with watcher.channel.lock:
            watcher.close_step(optimizer)


# -- what a message holds ------------------------------------------------------------------------


def list_float_arrays(content: RecordDict) -> list[NamedArray]:
    """Return the arrays that could be weights, from all records; real ones are not copied."""
    found = []
    for record_name, record in content.array_records.items():
        for name, array in record.items():
            values = read_floats(array)
            if array.stype == NUMPY_STYPE and read_shape_and_dtype(array)[1].startswith("complex"):
                values = torch.view_as_real(torch.tensor(array.numpy(), device=HOST)).numpy()
            if values is not None:
                found.append(NamedArray(record_name, name, values))
    return found


def copy_weights_to_host(parameters: Sequence[WatchedParameter]) -> dict[WatchedParameter, Tensor]:
    """Return `view_as_real` of each parameter on the host; those on the CPU are not copied."""
    weights = copy_to_host([view_as_real(parameter.tensor) for parameter in parameters])
    return dict(zip(parameters, weights, strict=True))


def name_held_parameters(
    parameters: Sequence[WatchedParameter], arrays: Sequence[NamedArray]
) -> dict[WatchedParameter, str]:
    """Return, for each parameter that equals an array in that array's dtype, the array's name."""
    names = defaultdict(list)
    for _, name, values in arrays:
        names[_fingerprint_array(values)].append(name)
    held = {}
    weights = copy_weights_to_host(parameters)
    for dtype in dict.fromkeys(array.values.dtype for array in arrays):
        for parameter in [candidate for candidate in parameters if candidate not in held]:
            values = weights[parameter].to(getattr(torch, dtype.name)).numpy()
            if candidates := names[_fingerprint_array(values)]:
                held[parameter] = candidates.pop(0)
    # A parameter that began at zero also equals its change, in a reply that has only differences.
    if len(held) < len(parameters) <= len(arrays) and all(
        parameter.began_at_zero for parameter in held
    ):
        return {}
    return held


def _fingerprint_array(values: NDArray[Any]) -> tuple[object, ...]:
    return values.shape, values.dtype, zlib.crc32(values.ravel().data)


def read_reply_weight(reply: RecordDict, weight_key: str) -> float | None:
    """Return the weight that a strategy with this `weighted_by_key` gives a reply, if any."""
    records = reply.metric_records
    if "fitres.num_examples" in records:
        weight_key = OLDER_WEIGHT_KEY
    for record in records.values():
        weight = record.get(weight_key or DEFAULT_WEIGHT_KEY)
        if isinstance(weight, int | float) and 0 <= weight <= MAX_NODE_WEIGHT:
            return float(weight)
    return None
