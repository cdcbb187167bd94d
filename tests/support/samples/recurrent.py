"""A recurrent model, which reads a picture row by row."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import nn


class Reader(nn.Module):
    """An LSTM, and a linear layer on its last output."""

    def __init__(self, width: int, classes: int) -> None:
        super().__init__()
        self.rows = nn.LSTM(width, 32, batch_first=True)
        self.head = nn.Linear(32, classes)

    def forward(self, pictures: torch.Tensor) -> torch.Tensor:
        outputs, _ = self.rows(pictures.squeeze(1))
        return self.head(outputs[:, -1])


def build(shape: Sequence[int], classes: int) -> nn.Module:
    return Reader(shape[-1], classes)
