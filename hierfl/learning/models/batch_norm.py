"""Lets BatchNorm train with the statistics that the common model will use (FixBN).

Where the devices' data differ, each device normalizes by its own minibatch, and the common model by
the mean of all devices' statistics. The weights then fit a function that nobody uses. So after a
first part of the run, the layers keep the common running statistics, and train with them (Zhong et
al. 2023, arXiv 2303.06530).
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager

from torch import nn
from torch.nn.modules.batchnorm import _NormBase

MIN_TIME_CONSTANTS = 5
"""Running statistics have forgotten their initial values after this many times 1 / momentum
minibatches, up to e^-5. A deep network with statistics that are fixed earlier can be stuck."""

_USUAL_MOMENTUM = 0.1


def find_common_norm_layers(module: nn.Module, common_buffers: Collection[str]) -> list[_NormBase]:
    """Return the normalizing layers whose running statistics are among the named buffers."""
    return [
        layer
        for name, layer in module.named_modules()
        if isinstance(layer, _NormBase) and f"{name}.running_mean".lstrip(".") in common_buffers
    ]


@contextmanager
def use_running_statistics(layers: Sequence[_NormBase], batches: int) -> Iterator[None]:
    """Let layers normalize by their running statistics, if these have settled, and not change them.

    Args:
        layers: the layers.
        batches: the number of minibatches from which the statistics were gathered.
    """
    modes = [layer.training for layer in layers]
    for layer in layers:
        if batches * (layer.momentum or _USUAL_MOMENTUM) >= MIN_TIME_CONSTANTS:
            layer.training = False
    try:
        yield
    finally:
        for layer, mode in zip(layers, modes, strict=True):
            layer.training = mode
