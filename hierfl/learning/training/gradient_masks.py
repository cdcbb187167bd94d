"""Refuses masked gradients, if the algorithm would move the masked weights anyway.

A scaled sign is not 0 unless its whole row or column is, and `ef-muon` mixes the entries of a
matrix. So a weight whose gradient is always 0 can wander as far as the others.
"""

from __future__ import annotations

from collections.abc import Container, Mapping

import numpy as np
import torch
from torch import nn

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

NUDGE = 0.004
"""By how much weights are moved to see whether the loss depends on them: a usual step."""

MIN_LOSS_CHANGE = 1e-5
"""The loss depends on weights that change it by more than this share; less may be rounding."""

RANDOM_MODELS = 32
"""A unit behind a ReLU is active in about half of them, so no dead unit passes for a masked one."""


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
        if parameter.requires_grad
        if parameter._backward_hooks or parameter._post_accumulate_grad_hooks
    }
    cause, counts = "a hook", _count_hooked_weights(trainer, hooked) if hooked else {}
    if not counts and has_own_passes(trainer.task):
        cause, counts = "the forward pass", _count_detached_weights(trainer, zeros, hooked.keys())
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


def _count_detached_weights(
    trainer: DeviceTrainer, zeros: np.ndarray, hooked: Container[str]
) -> dict[str, int]:
    """Return by name how many weights the loss depends on, although they never get a gradient.

    Most models take two more forward passes, since their loss does not depend on such weights.
    The `hooked` parameters are left out: their hooks may drop most entries of each gradient.
    """
    model = trainer.model
    suspects = _drop_whole_lines(model.layout, zeros)
    if not suspects.any():
        return {}
    start = model.weights.copy()
    rng = np.random.default_rng(0)

    def draw_signs() -> np.ndarray:
        return rng.choice(np.float32([-1, 1]), len(start))

    def compute_loss(weights: np.ndarray, with_gradient: bool = False) -> float:
        model.weights[:] = weights
        return trainer.try_minibatch(np.random.default_rng(0), with_gradient=with_gradient)

    def changes_loss(moved: np.ndarray) -> bool:
        change = compute_loss(start + NUDGE * draw_signs() * moved) - loss
        return abs(change) > MIN_LOSS_CHANGE * abs(loss)

    try:
        with OptionalTrial("the model with other weights"):
            loss = compute_loss(start)
            if not changes_loss(suspects):
                return {}
            # A dead unit, or one that only a detached target uses, has a gradient in other models.
            zeros = np.ones_like(zeros)
            for _ in range(RANDOM_MODELS):
                compute_loss(start * draw_signs() + NUDGE * draw_signs(), with_gradient=True)
                zeros &= to_host(model.gradient) == 0
                if not (suspects := _drop_whole_lines(model.layout, zeros)).any():
                    return {}
            for name, place in zip(model.layout.names, model.layout.slices, strict=True):
                in_tensor = np.zeros_like(suspects)
                in_tensor[place] = suspects[place]
                if name not in hooked and in_tensor.any() and changes_loss(in_tensor):
                    return {name: int(in_tensor.sum())}
    finally:
        model.weights[:] = start
        model.zero_gradient()
    return {}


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
