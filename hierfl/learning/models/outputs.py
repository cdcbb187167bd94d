"""Reads a model's outputs: the part of a tuple, one logit for two classes, and probabilities."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

import torch

Activation = Literal["softmax", "sigmoid"]
OutputScale = Literal["standardized", "raw", "unknown"]

_RESHAPING_STEPS = ("View", "UnsafeView", "Reshape", "Squeeze", "Unsqueeze", "Select", "Slice")
"""The beginnings of the names of autograd's nodes that change no value."""


@dataclass(frozen=True)
class ModelTraits:
    """What trial batches have shown of a user's model and loss; the defaults suit built-in ones.

    Attributes:
        output_shape: the shape of the main output for one sample; None if it is unknown.
        tuple_position: which part of a plain tuple that output is; None: there is no such tuple.
        activation: the last step of a classifier that returns probabilities.
        loss_scale: the scale in which the loss of a regression wants the outputs.
        raw_metrics: the user's metrics that want the targets' unit, although the loss does not.
        takes_last_token: whether a language model takes a whole sample, and not one token less.
    """

    output_shape: tuple[int, ...] | None = None
    tuple_position: int | None = None
    activation: Activation | None = None
    loss_scale: OutputScale = "standardized"
    raw_metrics: tuple[str, ...] = ()
    takes_last_token: bool = False


def has_one_output(outputs: torch.Tensor) -> bool:
    """Return whether a classifier's outputs are [k] or [k, 1]."""
    return outputs.shape[1:] in ((), (1,))


def expand_one_logit(outputs: torch.Tensor, activation: Activation | None = None) -> torch.Tensor:
    """Return one output z per sample as the logits (0, z), [k, 2]; other outputs as they are.

    The softmax of (0, z) is (1 - sigmoid(z), sigmoid(z)), so their cross-entropy is the binary one.
    """
    if not has_one_output(outputs):
        return outputs
    logits = outputs.reshape(-1, 1)
    if activation == "sigmoid":
        logits = logits.logit(torch.finfo(logits.dtype).eps)
    return torch.cat([torch.zeros_like(logits), logits], 1)


def find_activation(outputs: torch.Tensor, class_axis: int) -> Activation | None:
    """Return how outputs, computed with gradients, have become probabilities; None for logits."""
    if not has_one_output(outputs):
        totals = outputs.detach().float().sum(class_axis)
        if (outputs >= 0).all() and totals.allclose(torch.ones_like(totals), atol=1e-4):
            return "softmax"
    # Values cannot show a sigmoid: the logits of a new model often lie between 0 and 1 too.
    step: Any = outputs.grad_fn
    while step is not None and step.name().startswith(_RESHAPING_STEPS):
        step = step.next_functions[0][0]
    return "sigmoid" if step is not None and step.name().startswith("Sigmoid") else None
