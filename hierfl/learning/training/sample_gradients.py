"""Sums the clipped gradients of single samples in one pass, for a chain of linear layers.

A sample's gradient of a linear layer is the outer product of the gradient at the layer's output and
the layer's input, so its norm is the product of their norms (Goodfellow 2015, arXiv 1510.01799).
"""

from __future__ import annotations

import torch
from torch import nn

from hierfl.learning.data.samples import Batch
from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.training.tasks import Classification, Reconstruction, Regression, Task

_SAMPLEWISE_LAYERS = (nn.Flatten, nn.Unflatten, nn.ReLU, nn.Tanh, nn.GELU, nn.Dropout, nn.Linear)


def is_linear_chain(task: Task, model: FlatModel) -> bool:
    """Return whether `sum_clipped_in_one_pass` suits a task and a model.

    The loss must be a mean over the samples, and no layer may mix them. So only these very classes
    count, and no subclass of them.
    """
    if type(task) not in (Classification, Regression, Reconstruction):
        return False
    # A program can use the task by itself, without a configuration.
    if hasattr(task, "config") and task.config.loss.normalize:
        return False
    layers = [*model.module] if type(model.module) is nn.Sequential else []
    names = [
        f"{number}.{kind}"
        for number, layer in enumerate(layers)
        if isinstance(layer, nn.Linear)
        for kind in ("weight", "bias")
    ]
    return (
        names == [*model.layout.names]
        and type(layers[0]) is nn.Flatten
        and all(type(layer) in _SAMPLEWISE_LAYERS for layer in layers)
        and not any(type(layer) is nn.Unflatten for layer in layers[:-1])
        and (layers[0].start_dim, layers[0].end_dim) == (1, -1)
        and not any(getattr(layer, "inplace", False) for layer in layers)
    )


def sum_clipped_in_one_pass(
    task: Task, model: FlatModel, batch: Batch, clip: float, dtype: torch.dtype
) -> torch.Tensor:
    """Return the sum of the samples' gradients, each with a norm of at most `clip`, [d].

    Gradients that are not finite are omitted. Norms and sums are computed in `dtype`.
    """
    calls: list[tuple[torch.Tensor, torch.Tensor]] = []
    hooks = [
        layer.register_forward_hook(lambda _, inputs, output: calls.append((inputs[0], output)))
        for layer in model.module.children()
        if isinstance(layer, nn.Linear)
    ]
    try:
        loss = task.loss(model.module, batch)
    finally:
        for hook in hooks:
            hook.remove()
    at_outputs = torch.autograd.grad(loss * len(calls[0][0]), [output for _, output in calls])
    pairs = [
        (inputs.detach().to(dtype), gradient.to(dtype))
        for (inputs, _), gradient in zip(calls, at_outputs, strict=True)
    ]
    squares = [(x.square().sum(1) + 1) * g.square().sum(1) for x, g in pairs]  # 1: the bias
    norms = torch.stack(squares).sum(0).sqrt()
    is_finite = norms.isfinite()
    factors = (clip / norms[is_finite].clamp(min=1e-30)).clamp(max=1)
    parts = []
    for inputs, gradient in pairs:
        clipped = gradient[is_finite] * factors[:, None]
        parts += [(clipped.T @ inputs[is_finite]).flatten(), clipped.sum(0)]
    return torch.cat(parts)
