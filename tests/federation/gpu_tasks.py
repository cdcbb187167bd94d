"""Data for each built-in task, and tasks that hold tensors in many ways, for runs on a GPU."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property, partial

import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils.rnn import PackedSequence, pack_sequence
from torch.utils.data import DataLoader, TensorDataset, default_collate

import hierfl


def draw(*shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(0))


def split(*tensors):
    return tuple(tensor[:48] for tensor in tensors), tuple(tensor[48:] for tensor in tensors)


def load_classification():
    return split(draw(80, 4), (draw(80, 4)[:, 0] > 0).long())


def load_regression():
    return split(draw(80, 4), draw(80, 4)[:, :2])


def load_reconstruction():
    return draw(80, 4).split(48)


def load_segmentation():
    return split(draw(80, 1, 8, 8), (draw(80, 8, 8) > 0).long())


def load_next_token():
    return (3 * draw(80, 6)).abs().long().split(48)


def build_segmenter():
    return nn.Conv2d(1, 2, 1)


def build_classifier():
    return nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Tanh(), nn.Linear(6, 2))


class Distillation(hierfl.Classification):
    """Uses tensors from its class, `__init__`, `load` and `build`, also in `compute`."""

    criterion = nn.CrossEntropyLoss(weight=torch.tensor([1.0, 3.0]))

    def __init__(self):
        self.costs = torch.tensor([2.0, 1.0])
        self.parts = {"losses": [partial(functional.cross_entropy, weight=self.costs)]}
        self.exact = torch.ones(2, dtype=torch.float64)

    def load(self, node):
        train, test = load_classification()
        self.mean = train[0].mean(0)
        return hierfl.Data(train, test)

    def build(self, facts):
        self.teacher = nn.Linear(4, 2).requires_grad_(False)
        student = build_classifier()
        student[3].bias.data += self.costs
        features = self.features = {}
        student[0].register_forward_hook(lambda _, inputs, __: features.update(inputs=inputs[0]))
        student.eval()(torch.zeros(1, 4))
        return student.train()

    def loss(self, model, batch):
        inputs, labels = batch
        outputs = model(inputs)
        taught = self.teacher(self.features["inputs"] - self.mean)
        hard = self.criterion(outputs, labels) + self.parts["losses"][0](outputs, labels)
        return hard + (self.costs * (outputs - taught)).square().mean()

    def metrics(self, model, batch):
        inputs, labels = batch
        is_wrong = model(inputs).argmax(1) != labels
        return {"examples": len(labels), "errors": functional.one_hot(labels, 2)[is_wrong].sum(0)}

    def compute(self, sums):
        cost = (sums["errors"] * self.costs * self.criterion.weight * self.exact).sum()
        return {"loss": float(sums["loss"] / sums["examples"]), "cost": float(cost)}


class HostWeights(hierfl.Classification):
    """Uses its tensor on the CPU in `metrics`, as it had to before tasks were moved."""

    def __init__(self):
        self.costs = torch.tensor([2.0, 1.0])

    def metrics(self, model, batch):
        scores = model(batch[0]).cpu() * self.costs
        return {"examples": len(scores), "score": scores.sum()}

    def compute(self, sums):
        return {name: float(sums[name] / sums["examples"]) for name in ("loss", "score")}


class HostLoss(HostWeights):
    def loss(self, model, batch):
        return functional.cross_entropy(model(batch[0]).cpu(), batch[1].cpu(), self.costs)


class Centering(hierfl.Classification):
    """Uses its tensor on the CPU in a `collate_fn`."""

    def load(self, node):
        splits = [TensorDataset(*split_tensors) for split_tensors in load_classification()]
        self.mean = splits[0].tensors[0].mean(0)
        return hierfl.Data(*(DataLoader(split, 8, collate_fn=self.collate) for split in splits))

    def collate(self, samples):
        inputs, labels = default_collate(samples)
        return inputs - self.mean, labels


class LateCounter(hierfl.Classification):
    """Makes a tensor in `metrics`, and replaces it in `compute`."""

    counts = None

    def metrics(self, model, batch):
        counts = functional.one_hot(batch[1], 2).sum(0)
        self.counts = counts if self.counts is None else self.counts + counts
        return super().metrics(model, batch)

    def compute(self, sums):
        counted = float(self.counts.sum())
        self.counts = torch.zeros_like(self.counts)
        return super().compute(sums) | {"counted": counted}


class EarlyCounter(LateCounter):
    def __init__(self):
        self.counts = torch.zeros(2)


class OwnGpu(hierfl.Classification):
    """Puts a tensor on the GPU itself, and uses it there in `compute`."""

    def __init__(self):
        self.costs = torch.ones(2, device="mps")
        self.outputs = []

    def metrics(self, model, batch):
        self.outputs.append(model(batch[0]).to(self.costs.device))
        return super().metrics(model, batch)

    def compute(self, sums):
        counted = len(torch.cat(self.outputs) * self.costs)
        self.outputs = []
        return super().compute(sums) | {"counted": counted}


class LazyWeights(hierfl.Classification):
    @cached_property
    def criterion(self):
        return nn.CrossEntropyLoss(weight=torch.tensor([1.0, 3.0]))

    def loss(self, model, batch):
        return self.criterion(model(batch[0]), batch[1])


@dataclass(frozen=True)
class SequenceBatch:
    sequences: PackedSequence
    labels: torch.Tensor


def collate_sequences(samples):
    sequences = [inputs[: 2 + label, None] for inputs, label in samples]
    labels = torch.stack([label for _, label in samples])
    return SequenceBatch(pack_sequence(sequences, enforce_sorted=False), labels)


class Sequences(hierfl.Task):
    """Gets objects of its own from a `collate_fn`."""

    def load(self, node):
        splits = (TensorDataset(*split_tensors) for split_tensors in load_classification())
        return hierfl.Data(
            *(DataLoader(split, 8, collate_fn=collate_sequences) for split in splits)
        )

    def build(self, facts):
        return nn.GRU(1, 2)

    def loss(self, model, batch):
        return functional.cross_entropy(model(batch.sequences)[1][0], batch.labels)

    def metrics(self, model, batch):
        return {"examples": len(batch.labels)}
