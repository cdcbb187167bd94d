"""Refuses gradient hooks that mask weights, if the algorithm would move those weights anyway.

A scaled sign is not 0 unless its whole row or column is, and `ef-muon` mixes the entries of a
matrix. So a weight whose gradient is always 0 can wander as far as the others.
"""

from __future__ import annotations

import torch
from torch import nn

from hierfl.algorithms import load_algorithm_class
from hierfl.algorithms.ef_lion import EFLion
from hierfl.algorithms.ef_signsgd import EFSignSGD
from hierfl.config import Config
from hierfl.errors import ConfigError
from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.models.state_snapshot import preserve_state
from hierfl.learning.runtime.seeding import seeded_rng
from hierfl.learning.runtime.user_code import OptionalTrial
from hierfl.learning.training.tasks import Task


def check_gradient_masks(config: Config, task: Task, model: FlatModel) -> None:
    """Try the gradient hooks of a model's trainable parameters; the model stays as it is.

    Raises:
        ConfigError: if hooks mask a part of a parameter, and the algorithm sends scaled signs.
    """
    hooked = {
        name: parameter
        for name, parameter in model.module.named_parameters()
        if parameter.requires_grad
        if parameter._backward_hooks or parameter._post_accumulate_grad_hooks
    }
    algorithm = config.algorithm.name
    if not hooked or not issubclass(load_algorithm_class(algorithm), EFLion | EFSignSGD):
        return
    with seeded_rng(0, user_code=True), preserve_state(model.module, task):
        counts = {name: _count_masked_weights(parameter) for name, parameter in hooked.items()}
    for name, count in counts.items():
        # A hook that holds back a whole tensor, as in a warm-up, is no mask.
        if 0 < count < hooked[name].numel():
            raise ConfigError(
                "model",
                f"a hook sets the gradient of {count} weights of {name} to 0, but {algorithm} "
                "would move these weights anyway; mask them with torch.nn.utils.prune instead",
                'Replace the hook by prune.custom_from_mask(layer, "weight", mask). To keep\n'
                "weights at other values than 0, put them into a frozen parameter of their own.",
            )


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
