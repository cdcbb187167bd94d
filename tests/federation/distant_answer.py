"""A task with one weight whose answer lies at a known distance, the input of a device's samples."""

from __future__ import annotations

import torch
from torch import nn

import hierfl


class DistantAnswer(hierfl.Task):
    """The device `p5a` wants the weight 2^5 times 0.004, and `m2a` 2^-2 times that."""

    def load(self, node):
        if node.role == "cloud":
            return hierfl.Data(None, (torch.zeros(4, 1), torch.zeros(4, 1)))
        doublings = int(node.name[1:-1]) * (1 if node.name.startswith("p") else -1)
        return hierfl.Data((torch.full((8, 1), 0.004 * 2.0**doublings), torch.zeros(8, 1)))

    def build(self, facts):
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        return model

    def loss(self, model, batch):
        return (model.weight - batch[0]).square().mean()

    def metrics(self, model, batch):
        return {"examples": len(batch[0]), "loss": self.loss(model, batch) * len(batch[0])}
