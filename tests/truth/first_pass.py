"""Models and tasks that hierfl's own passes could disturb. Release 0.8.0 can import this."""

from __future__ import annotations

from functools import cached_property

import torch
from torch import nn

import hierfl


class Cached(nn.Linear):
    """Fills a table as rotary embeddings do, and keeps a counter and its last input."""

    def __init__(self):
        super().__init__(6, 3)
        self.length = self.calls = 0
        self.last = None
        self.register_buffer("table", None, persistent=False)

    def forward(self, x):
        self.calls += 1
        self.last = x
        if x.shape[1] > self.length:
            self.length = x.shape[1]
            self.table = torch.arange(self.length).cos()
        return super().forward(x + self.table)


class Projected(nn.Linear):
    def __init__(self):
        super().__init__(32, 3)
        self.projection = None

    def forward(self, x):
        if self.projection is None:
            self.projection = torch.randn(x.shape[1], 32)
        return super().forward(x @ self.projection)


class RandomFeatures(Projected):
    def __init__(self):
        super().__init__()
        self.projection = torch.randn(6, 32)


class Codebook(nn.Linear):
    def __init__(self):
        super().__init__(6, 3)
        self.register_buffer("code", torch.zeros(6))

    def forward(self, x):
        if not self.code.any():
            self.code += x.max() + 0.01 * torch.randn(6)
        return super().forward(x - self.code)


class Hooked(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(6, 3))
        self._hook = None

    def forward(self, x):
        self._hook = self._hook or self[0].register_forward_hook(lambda _, __, y: 2 * y)
        return super().forward(x)


class Plain(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(6, 8), nn.Linear(8, 3))


class BuildsProjected(hierfl.Classification):
    def build(self, facts):
        return Projected()


class Distilled(hierfl.Classification):
    @cached_property
    def teacher(self):
        return nn.Linear(6, 3).requires_grad_(False)

    def loss(self, model, batch):
        return (model(batch[0]) - self.teacher(batch[0])).square().mean()

    def metrics(self, model, batch):
        return {"examples": len(batch[1])}


class ReusesModel(hierfl.Classification):
    def __init__(self):
        self.model = Plain()

    def build(self, facts):
        self.model[0].reset_parameters()
        self.model[1] = nn.Linear(8, facts.classes)
        return self.model


class RareValues(hierfl.Classification):
    def metrics(self, model, batch):
        return {"examples": len(batch[1]), "large": batch[0][batch[0] > 3]}

    def compute(self, sums):
        return {"loss": len(sums["large"])}


class CountsClasses(hierfl.Classification):
    """Has as many counts as a batch has samples, and fails on small batches."""

    def metrics(self, model, batch):
        batch[1].topk(20)
        return {"examples": len(batch[1]), "counts": batch[1].bincount(minlength=64)}

    def compute(self, sums):
        return {"loss": sums["counts"][0]}


class UnusedValues(hierfl.Classification):
    def metrics(self, model, batch):
        return super().metrics(model, batch) | {"labels": batch[1]}


class ScriptedDetector(hierfl.Classification):
    def build(self, facts):
        return torch.jit.script(Plain())

    def loss(self, model, batch):
        assert model.training
        return super().loss(model, batch)

    def metrics(self, model, batch):
        return {"examples": len(batch[1]), "in_training": model.training}


def load():
    inputs = torch.randn(600, 6, generator=torch.Generator().manual_seed(0))
    labels = inputs[:, :3].argmax(1)
    return hierfl.Data((inputs[:300], labels[:300]), (inputs[300:], labels[300:]))


def train(folder, name, **keys):
    is_task = issubclass(globals()[name], hierfl.Task)
    schedule = {"edge_steps": 4, "rounds": 3, "batch_size": 16}
    settings = {
        "model": f"{__name__}:Plain",
        "task" if is_task else "model": f"{__name__}:{name}",
        "data": {"dataset": f"{__name__}:load", "partition": {"kind": "iid"}},
        "algorithm": {"name": "hier-signsgd", "lr": 0.03} | schedule,
        "edges": [{"name": "east", "devices": ["a", "b", "c"]}],
    }
    return hierfl.run(settings | keys, runtime="memory", out=folder, progress=False)
