"""Loaders, a model and a loss as users write them; input i shows the class `NAMES[i]`."""

import os
import random

import numpy as np
import torch
from torch import nn
from torch.utils.data import ConcatDataset, DataLoader, Dataset, Subset

import hierfl

NAMES = ["walk", "run", "sit", "lie"]


def make_rows(classes, absent=()):
    targets = [number for number, name in enumerate(classes) if name not in absent] * 12
    inputs = 3 * torch.eye(4)[[NAMES.index(classes[target]) for target in targets]]
    return inputs + 0.1 * torch.randn(inputs.shape), torch.tensor(targets)


class Moves(Dataset):
    def __init__(self, classes, absent=()):
        self.classes = classes
        self.inputs, self.targets = make_rows(classes, absent)

    def __len__(self):
        return len(self.targets)

    def __getitem__(self, index):
        return self.inputs[index], int(self.targets[index])


def load(name, form="labels", classes=NAMES, absent=(), nodes=None):
    """Return data in one of several forms; `nodes` has other arguments for some nodes."""
    if name in (nodes or {}):
        return load(name, **{"form": form, "classes": classes, "absent": absent} | nodes[name])
    if form == "ordered":  # the same rows for each order of the classes
        classes = os.environ.get("CLASS_ORDER", "").split() or classes
        inputs, targets = make_rows(NAMES)
        rows = inputs, torch.tensor([classes.index(name) for name in NAMES])[targets]
        return hierfl.Data(rows, rows, labels=classes)
    if form in ("labels", "numbers"):
        rows = [make_rows(classes, absent) for _ in range(2)]
        return hierfl.Data(*rows, labels=classes if form == "labels" else None)
    train, test = (Moves(classes, absent) for _ in range(2))
    if form == "wrapped":
        return DataLoader(ConcatDataset([Subset(train, range(20)), train])), Subset(test, range(8))
    if form == "parts":
        parts = ConcatDataset([Subset(Moves(classes[1:]), range(3, 30)), train])
        return DataLoader(Subset(parts, range(70, 0, -1))), Moves(classes[2:])
    return train, test


def load_reversed_at_devices(name):
    return load(name, "ordered", NAMES if name == "cloud" else NAMES[::-1])


def build(width=4):
    return nn.Linear(4, width, bias=False)


class Jitter(nn.Linear):
    def forward(self, inputs):
        return super().forward(inputs + np.random.normal() + random.random())


def build_jitter():
    return Jitter(4, 4)


class Mixup(hierfl.Classification):
    def loss(self, model, batch):
        share = np.random.beta(1, 1) * random.random()
        outputs = model(share * batch[0] + (1 - share) * batch[0].flip(0))
        losses = [nn.functional.cross_entropy(outputs, y) for y in (batch[1], batch[1].flip(0))]
        return share * losses[0] + (1 - share) * losses[1]


def deal_by_process(labels, devices, seed):
    order = np.random.default_rng(os.getpid()).permutation(len(labels))
    return np.array_split(order, len(devices))


MODULE_RNG = np.random.default_rng(7)


def deal_by_module_rng(labels, devices, seed):
    return np.array_split(MODULE_RNG.permutation(len(labels)), len(devices))


def deal_by_new_rng(labels, devices, seed):
    return np.array_split(np.random.default_rng(7).permutation(len(labels)), len(devices))


def deal_unseeded(labels, devices, seed):
    return np.array_split(np.random.default_rng().permutation(len(labels)), len(devices))


def make_topology(partition="own", module=__name__, **options):
    """Return a small federation whose loader gets the options."""
    data = {
        "dataset": {"name": f"{module}:load", "options": options},
        "partition": {"kind": partition},
    }
    return {
        "runtime": "memory",
        "model": f"{module}:build",
        "data": data | ({"validation": 0.25} if partition == "own" else {}),
        "algorithm": {"lr": 0.05, "edge_steps": 8, "rounds": 3},
        "edges": [{"name": "east", "devices": ["a", "b", "c"]}],
    }


def read_answers(run):
    """Return the largest output for each of `NAMES`, from the saved weights alone."""
    from safetensors.torch import load_file

    return load_file(run / "model.safetensors")["weight"].argmax(0).tolist()
