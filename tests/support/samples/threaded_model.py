"""A model whose training depends on the number of threads on every CPU, not only by rounding."""

import torch
from torch import nn


class ThreadScaledMlp(nn.Sequential):
    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return super().forward(inputs) * torch.get_num_threads()


def build(*_: object) -> nn.Module:
    return ThreadScaledMlp(nn.Flatten(), nn.Linear(16, 4096), nn.ReLU(), nn.Linear(4096, 2))


class ThreadShiftedEncoder(nn.Module):
    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return inputs.flatten(1) + torch.get_num_threads()


def load_encoder() -> tuple[nn.Module, object]:
    return ThreadShiftedEncoder(), lambda sample: sample
