"""A user's data, models and strategies, for the tests of `cloud.strategy`."""

from __future__ import annotations

import random
import threading

import torch
from flwr.app import Array, ArrayRecord
from flwr.serverapp.strategy import (
    DifferentialPrivacyClientSideFixedClipping,
    DifferentialPrivacyServerSideFixedClipping,
    FedAdam,
    FedAvg,
)
from torch import nn

EDGES = "abcde"


def make_samples(device):
    """Return copies of one sample, so that a gradient does not depend on the batch."""
    edge = EDGES.index(device[0])
    number = 3 * edge + int(device[-1])
    inputs = torch.randn(1, 4, generator=torch.Generator().manual_seed(number))
    return inputs.repeat(8 + edge, 1), torch.full((8 + edge,), (edge + number // 2) % 3)


def load(node):
    if node.role == "cloud":
        return None, (torch.eye(4), torch.tensor([0, 1, 2, 0]))
    return make_samples(node.name), None


def build_linear():
    model = nn.Linear(4, 3)
    nn.utils.vector_to_parameters(torch.arange(15.0).sin() / 4, model.parameters())
    return model


def build_mixed():
    """Return a model with frozen and tied weights, and with buffers."""
    model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(3)), nn.BatchNorm1d(4), nn.Linear(4, 3))
    model[0].requires_grad_(False)
    model[2].weight = model[1].weight
    return model


class Recorder(FedAvg):
    def __init__(self, **options):
        super().__init__(**options)
        self.given = []
        self.returned = []

    def configure_train(self, server_round, arrays, config, grid):
        self.given.append(arrays.to_torch_state_dict())
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        self.replies = replies
        arrays, metrics = super().aggregate_train(server_round, replies)
        self.returned.append(arrays.to_torch_state_dict())
        metrics["per-edge"] = [1.0, float("nan")]
        return arrays, metrics


class DecayingAdam(FedAdam):
    """Has state of its own, and draws random numbers."""

    def __init__(self):
        super().__init__(eta=0.01)
        self.generator = random.Random(0)

    def aggregate_train(self, server_round, replies):
        self.eta *= self.generator.uniform(0.9, 1.0)
        return super().aggregate_train(server_round, replies)


class LockedAdam(DecayingAdam):
    def __init__(self):
        super().__init__()
        self.lock = threading.Lock()


class ConfigSender(FedAvg):
    def configure_train(self, server_round, arrays, config, grid):
        if server_round == 2:
            config["epochs"] = 5
        return super().configure_train(server_round, arrays, config, grid)


class RoundSkipper(FedAvg):
    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, replies if server_round == 2 else [])


class ModelChanger(FedAvg):
    def configure_train(self, server_round, arrays, config, grid):
        arrays["bias"] = Array(arrays["bias"].numpy() + 1)
        return super().configure_train(server_round, arrays, config, grid)


class NodeWaiter(FedAvg):
    def configure_train(self, server_round, arrays, config, grid):
        while len(grid.get_node_ids()) < 9:
            pass


class OwnEvaluator(FedAvg):
    def aggregate_evaluate(self, server_round, replies):
        return None


class NameDropper(FedAvg):
    def aggregate_train(self, server_round, replies):
        return ArrayRecord(replies[0].content["arrays"].to_numpy_ndarrays()), None


class ModelShifter(FedAvg):
    def __init__(self, shift):
        super().__init__()
        self.shift = float(shift)

    def aggregate_train(self, server_round, replies):
        model = replies[0].content["arrays"].to_torch_state_dict()
        return ArrayRecord({name: tensor + self.shift for name, tensor in model.items()}), None


def clip_at_clients():
    return DifferentialPrivacyClientSideFixedClipping(FedAvg(), 0.1, 1.0, 5)


def clip_at_server():
    return DifferentialPrivacyServerSideFixedClipping(FedAvg(), 0.1, 1.0, 5)
