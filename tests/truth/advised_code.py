"""Loaders and tasks whose models are applied to new data in different ways."""

from __future__ import annotations

import numpy as np
import torch
from torch import nn

import hierfl

INPUTS = np.float32(np.sin(np.arange(96)).reshape(32, 3))
LABELS = np.arange(32) % 2


def load_fixed():
    return (INPUTS, LABELS), (INPUTS, LABELS)


def load_partition(partition_id, num_partitions):
    return load_fixed()


def load_by_name(node):
    return load_fixed()


def load_folder(root):
    inputs = np.load(root / "inputs.npy")
    samples = inputs, LABELS[: len(inputs)]
    return samples, samples


def load_node_folder(node):
    return load_folder(node.root)


def load_columns():
    return hierfl.Data(*load_fixed(), columns=["x", "y", "z"])


class BareTask(hierfl.Task):
    def build(self, facts):
        return nn.Linear(3, 1)

    def loss(self, model, batch):
        return model(batch[0]).square().mean()

    def metrics(self, model, batch):
        return {"examples": torch.tensor(len(batch[0]))}


class SmoothedTask(hierfl.Classification):
    def build(self, facts):
        return nn.Linear(3, 2)

    def loss(self, model, batch):
        return nn.functional.cross_entropy(model(batch[0]), batch[1], label_smoothing=0.1)


class TwoInputTask(hierfl.Classification):
    def build(self, facts):
        return nn.Bilinear(3, 3, 2)

    def loss(self, model, batch):
        return nn.functional.cross_entropy(model(batch[0], batch[0]), batch[1])

    def metrics(self, model, batch):
        return {"examples": torch.tensor(len(batch[0]))}
