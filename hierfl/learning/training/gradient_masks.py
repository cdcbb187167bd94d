"""Refuses masked gradients, if the algorithm would move the masked weights anyway.

A scaled sign is not 0 unless its whole row or column is, and `ef-muon` mixes the entries of a
matrix. So a weight whose gradient is always 0 can wander as far as the others.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from functools import partial

import numpy as np
import torch
from torch import nn
from torch.autograd.graph import Node

from hierfl.algorithms import load_algorithm_class
from hierfl.algorithms.ef_lion import EFLion
from hierfl.algorithms.ef_signsgd import EFSignSGD
from hierfl.config import Config
from hierfl.errors import ConfigError
from hierfl.learning.models.state_snapshot import preserve_state
from hierfl.learning.runtime.seeding import seeded_rng
from hierfl.learning.runtime.user_code import OptionalTrial
from hierfl.learning.training.tasks import has_own_passes
from hierfl.learning.training.trainer import DeviceTrainer
from hierfl.numerics.accelerator import to_host
from hierfl.numerics.layout import Layout

type Gradients = tuple[torch.Tensor | None, ...]

MIN_LOSS_CHANGE = 1e-5
"""The loss depends on weights that change it by more than this share; less may be rounding."""

REPEATED_VALUES = (-1, 1, 1, -1) * 4
"""Each must give its first loss again, which a model that flips a coin does once in 65,536."""

RANDOM_WEIGHT = 0.05
"""The deviation of the random weights with which a forward pass is tried."""


def check_gradient_masks(config: Config, trainer: DeviceTrainer, zeros: np.ndarray) -> None:
    """Try the hooks of a model's trainable parameters, and its passes; the model stays as it is.

    Args:
        config: the configuration.
        trainer: a device's model and samples.
        zeros: where the gradient of a batch was 0, bool[d].

    Raises:
        ConfigError: if a part of a parameter is masked, and the algorithm sends scaled signs.
    """
    algorithm = config.algorithm.name
    if not issubclass(load_algorithm_class(algorithm), EFLion | EFSignSGD):
        return
    hooked = {
        name: parameter
        for name, parameter in trainer.model.module.named_parameters()
        if parameter.requires_grad and _has_hooks(parameter)
    }
    cause, counts = "a hook", _count_hooked_weights(trainer, hooked) if hooked else {}
    if not counts and has_own_passes(trainer.task):
        cause, counts = "the forward pass", _count_detached_weights(trainer, zeros)
    for name, count in counts.items():
        raise ConfigError(
            "model",
            f"{cause} sets the gradient of {count} weights of {name} to 0, but {algorithm} "
            "would move these weights anyway; mask them with torch.nn.utils.prune instead",
            'Replace the mask by prune.custom_from_mask(layer, "weight", mask). To keep\n'
            "weights at other values than 0, put them into a frozen parameter of their own.",
        )


def _count_hooked_weights(
    trainer: DeviceTrainer, hooked: Mapping[str, nn.Parameter]
) -> dict[str, int]:
    """Return the number of weights that hooks mask, by the name of each parameter with any."""
    with seeded_rng(0, user_code=True), preserve_state(trainer.model.module, trainer.task):
        counts = {name: _count_masked_weights(parameter) for name, parameter in hooked.items()}
    # A hook that holds back a whole tensor, as in a warm-up, is no mask.
    return {name: count for name, count in counts.items() if 0 < count < hooked[name].numel()}


def _count_detached_weights(trainer: DeviceTrainer, zeros: np.ndarray) -> dict[str, int]:
    """Return by name how many weights the loss depends on, although the forward pass masks them."""
    model = trainer.model
    if not any(tensor.ndim > 1 and tensor.any() for tensor in model.layout.views(zeros).values()):
        return {}
    start = model.weights.copy()
    rng = np.random.default_rng(0)

    def draw_weights() -> np.ndarray:
        return RANDOM_WEIGHT * rng.standard_normal(len(start), np.float32)

    def compute_loss(base: np.ndarray, entries: np.ndarray, value: float) -> float:
        model.weights[:] = base
        model.weights[entries] = value
        return trainer.try_minibatch(np.random.default_rng(0))

    def changes_loss(base: np.ndarray, entries: np.ndarray) -> bool:
        # Equal magnitudes keep a detached norm as it is.
        losses = {value: compute_loss(base, entries, value) for value in (1, -1)}
        # With a random generator of the user's own, the loss differs anyway.
        return abs(losses[-1] - losses[1]) > MIN_LOSS_CHANGE * abs(losses[1]) and all(
            math.isclose(compute_loss(base, entries, value), losses[value], rel_tol=MIN_LOSS_CHANGE)
            for value in REPEATED_VALUES
        )

    try:
        with OptionalTrial("the model with random weights"):
            masked = _find_masked_entries(trainer, rng)
            if not masked.any():
                return {}
            # What is clipped, dropped or too small depends on the weights or on chance.
            model.weights[:] = draw_weights()
            masked_again = _find_masked_entries(trainer, rng)
            # A layer that starts at 0 would hide the influence of those before it.
            base = start + draw_weights()
            for name, place in zip(model.layout.names, model.layout.slices, strict=True):
                entries = place.start + np.flatnonzero(masked[place])
                is_fixed = np.array_equal(masked[place], masked_again[place])
                if entries.size and is_fixed and changes_loss(base, entries):
                    return {name: entries.size}
    finally:
        model.weights[:] = start
        model.zero_gradient()
    return {}


def _find_masked_entries(trainer: DeviceTrainer, rng: np.random.Generator) -> np.ndarray:
    """Return where operations on single matrices set a gradient without zeros to 0, bool[d].

    Such an operation takes a parameter and gives a tensor of its shape. It gets the made-up
    gradient in place of the real one, so the result does not depend on the samples.
    """
    model = trainer.model
    names = {id(parameter): name for name, parameter in model.module.named_parameters()}
    probed: set[str] = set()

    def replace_gradient(parameter: torch.Tensor, gradients: Gradients) -> Gradients:
        first, *others = gradients
        if first is None or first.shape != parameter.shape:
            return gradients
        probed.add(names[id(parameter)])
        return (1 + torch.rand_like(first), *others)

    def add_probes(loss: torch.Tensor) -> None:
        for operation, parameter in _iter_parameter_uses(loss):
            if id(parameter) in names and parameter.ndim > 1 and not _has_hooks(parameter):
                probe = operation.register_prehook(partial(replace_gradient, parameter))
                probes.callback(probe.remove)  # a model may keep a part of its graph

    with ExitStack() as probes:
        trainer.try_minibatch(rng, with_gradient=True, before_backward=add_probes)
    masked = to_host(model.gradient) == 0
    for name, tensor in model.layout.views(masked).items():
        tensor[...] &= name in probed
    return _drop_whole_lines(model.layout, masked)


def _iter_parameter_uses(loss: torch.Tensor) -> Iterator[tuple[Node, torch.Tensor]]:
    """Yield each operation behind a loss whose only input with a gradient is a leaf or its copy."""
    waiting = [loss.grad_fn] if loss.grad_fn else []
    seen = {*waiting}
    while waiting:
        operation = waiting.pop()
        inputs = {node for node, _ in operation.next_functions if node is not None}
        waiting += inputs - seen
        seen |= inputs
        if len(inputs) == 1 and not _is_copy(operation):
            source = inputs.pop()
            while _is_copy(source) and (copied := source.next_functions[0][0]) is not None:
                source = copied
            if (leaf := getattr(source, "variable", None)) is not None:
                yield operation, leaf


def _is_copy(operation: Node) -> bool:
    return operation.name() == "CloneBackward0"


def _has_hooks(parameter: torch.Tensor) -> bool:
    return bool(parameter._backward_hooks or parameter._post_accumulate_grad_hooks)


def _drop_whole_lines(layout: Layout, zeros: np.ndarray) -> np.ndarray:
    """Return the entries of `zeros`, bool[d], that lie in matrices and fill no row or column."""
    kept = zeros.copy()
    for tensor in layout.views(kept).values():
        if tensor.ndim < 2:
            tensor[...] = False
        elif tensor.size:
            matrix = tensor.reshape(len(tensor), -1)
            matrix &= ~(matrix.all(axis=0) | matrix.all(axis=1, keepdims=True))
    return kept


def _count_masked_weights(parameter: nn.Parameter) -> int:
    """Return how many entries the hooks set to 0, if they are the same for two random gradients.

    Hooks that drop small or random entries let every weight learn at some time.
    """
    gradient = parameter.grad
    try:
        with OptionalTrial("the hooks on a made-up gradient"):
            first = _find_zeroed_entries(parameter)
            if torch.equal(first, _find_zeroed_entries(parameter)):
                return int(first.sum())
    finally:
        parameter.grad = gradient
    return 0


def _find_zeroed_entries(parameter: nn.Parameter) -> torch.Tensor:
    """Return where a random gradient without zeros is 0 after the parameter's hooks."""
    probe = torch.randn(parameter.shape)
    probe += probe.sign() + (probe == 0)
    parameter.grad = None
    parameter.backward(probe.to(parameter.device))  # type: ignore[no-untyped-call]
    return torch.as_tensor(parameter.grad == 0)
