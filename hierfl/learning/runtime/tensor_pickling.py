"""Pickles equal tensors to equal bytes; PyTorch's own pickle has a tensor's memory address."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any

import torch


def reduce_plain_tensor(value: Any) -> tuple[Any, ...] | None:
    """Return a result for `__reduce__` if a NumPy array can stand for the value, else None."""
    if type(value) is torch.Tensor and not vars(value):
        with suppress(TypeError, RuntimeError):  # another dtype, device or layout
            # Both sides copy: a tensor that has shared memory with NumPy cannot be resized.
            copy = value.float() if value.dtype == torch.bfloat16 else value.clone()
            make = partial(torch.tensor, dtype=value.dtype, requires_grad=value.requires_grad)
            return make, (copy.detach().numpy(),)
    return None
