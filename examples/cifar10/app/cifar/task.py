"""Loading, training and evaluation, in plain PyTorch."""

import math
from functools import cache
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset

PIXEL_MEAN, PIXEL_STD = 120, 64


@cache
def load_samples(file):
    """Return the standardized pictures [n, 3, 32, 32] and the classes [n] in a file."""
    if not Path(file).exists():
        raise FileNotFoundError(
            f"{file} is missing: run make_data.py with this run's --nodes. "
            "If it has written that folder for other nodes, delete the folder first."
        )
    with np.load(file) as arrays:
        pictures, classes = torch.from_numpy(arrays["x"]), torch.from_numpy(arrays["y"])
    return TensorDataset(pictures.float().sub_(PIXEL_MEAN).div_(PIXEL_STD), classes)


def load_partition(root, partition_id, num_partitions):
    """Return a node's training samples."""
    return load_samples(Path(root, f"train-{partition_id}-of-{num_partitions}.npz"))


def compute_rate(config, round_):
    """Return the learning rate of a round, which counts from 1."""
    progress = (round_ - 1) / config["num-server-rounds"]
    return config["learning-rate"] * (1 + math.cos(math.pi * progress)) / 2


def draw_batches(count, config):
    """Yield the rows of each batch in a round, for a node with `count` pictures."""
    size = config["batch-size"]
    if config["local-epochs"]:
        epochs = [torch.randperm(count) for _ in range(config["local-epochs"])]
        rows = torch.cat(epochs)
        yield from rows.tensor_split(math.ceil(len(rows) / size))  # so that no batch is tiny
    else:
        for _ in range(config["local-steps"]):
            yield torch.randperm(count)[:size]


def train_round(net, optimizer, samples, config, node, round_):
    """Take a round's steps on random batches, and return the mean loss."""
    pictures, classes = samples.tensors
    device = config["device"]
    torch.manual_seed(np.random.default_rng([config["seed"], node, round_]).integers(2**63))
    net.train()
    losses = []
    for batch in draw_batches(len(classes), config):
        optimizer.zero_grad()
        logits = net(pictures[batch].to(device))
        loss = nn.functional.cross_entropy(logits, classes[batch].to(device))
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    return sum(losses) / len(losses)


@torch.no_grad()
def measure_accuracy(net, samples, device="cpu"):
    """Return the share of samples whose class the network finds, 0 to 1."""
    pictures, classes = samples.tensors
    net.eval()
    answers = torch.cat([net(part.to(device)).argmax(1).cpu() for part in pictures.split(100)])
    return (answers == classes).sum().item() / len(classes)
