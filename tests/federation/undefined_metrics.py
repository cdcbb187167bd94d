"""Tasks and data whose metrics have no finite value."""

import math

import torch

import hierfl


def load_equal_targets():
    inputs = torch.randn(400, 3, generator=torch.Generator().manual_seed(0))
    return hierfl.Data((inputs[:300], inputs[:300, 0]), (inputs[300:], torch.zeros(100)))


class Undefined(hierfl.Classification):
    def compute(self, sums):
        return super().compute(sums) | {"own": math.nan}


class Infinite(hierfl.Classification):
    """The sum itself is infinite, as that of a percentage error is for a target of 0."""

    def metrics(self, model, batch):
        return super().metrics(model, batch) | {"own": math.inf}


class Dividing(hierfl.Classification):
    def compute(self, sums):
        return super().compute(sums) | {"own": float(sums["examples"]) / 0}


class Faulty(hierfl.Classification):
    def compute(self, sums):
        return super().compute(sums) | {"share": 1 / len([])}
