"""Loaders and tasks whose models are applied to new data in different ways."""

from __future__ import annotations

from types import SimpleNamespace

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


def load_own_digits(node, is_skewed):
    """Give a device a quarter of the digits; if skewed, mostly from two or three classes."""
    from sklearn.datasets import load_digits

    inputs, labels = load_digits(return_X_y=True)
    rng = np.random.default_rng(0)
    share_by_class = 0.8 if is_skewed else 0.0
    goes_by_class = rng.random(len(labels)) < share_by_class
    homes = np.where(goes_by_class, labels, rng.permutation(len(labels)))
    is_own = homes % 4 == "abcd".index(node.name)
    return hierfl.Data((np.float32(inputs[is_own]), labels[is_own]))


def load_skewed_digits(node):
    return load_own_digits(node, True)


def load_iid_digits(node):
    return load_own_digits(node, False)


def load_same_digits(node):
    return load_skewed_digits(SimpleNamespace(name="a" if node.name == "b" else node.name))


class CentredModel(nn.Linear):
    """Centres its inputs in training, by a mean that is outside of its `state_dict`."""

    def __init__(self):
        super().__init__(64, 10)
        self.centre = 0.0

    def forward(self, pixels):
        pixels = pixels.flatten(1)
        if self.training:
            self.centre = 0.5 * self.centre + 0.5 * pixels.mean(0)
            pixels = pixels - self.centre
        return super().forward(pixels)
