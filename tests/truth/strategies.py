"""Strategies as users write them, and Flower's own loop above edges that vote in plain PyTorch."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from time import monotonic, sleep

import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.server.strategy import FedAdam as OlderAdam
from flwr.serverapp.strategy import FedAvg, FedAvgM
from torch import nn

import hierfl
from hierfl.link.memory_grid import MemoryGrid
from hierfl.link.responder import RequestResponder

EDGES = "abc"
LR = 0.02
STEPS = 2
ROUNDS = 6


def make_samples(edge):
    """Return copies of one sequence, so that no result depends on the choice of a batch."""
    number = EDGES.index(edge)
    inputs = torch.randn(1, 2, 3, generator=torch.Generator().manual_seed(number)) / 8
    return inputs.repeat(8 + number, 1, 1), torch.full((8 + number,), number)


def load(node):
    if node.role == "cloud":
        return None, make_samples("a")
    return make_samples(node.name[0]), None


def build(has_norm=False):
    norm = nn.BatchNorm1d(2, affine=False) if has_norm else nn.Identity()
    model = nn.Sequential(norm, nn.Flatten(), nn.Linear(6, 3))
    nn.utils.vector_to_parameters(torch.arange(21.0).sin() / 4, model.parameters())
    return model


def make_edge(edge, has_norm, weight_key):
    """Return an edge with one device, whose vote is the sign of its gradient."""
    app = ClientApp()

    @app.train()
    def train(request, context):
        model = build(has_norm)
        model.load_state_dict(request.content["arrays"].to_torch_state_dict())
        inputs, labels = make_samples(edge)
        for _ in range(STEPS):
            model.zero_grad()
            nn.functional.cross_entropy(model(inputs[:4]), labels[:4]).backward()
            for parameter in model.parameters():
                parameter.data -= LR * parameter.grad.sign()
        metrics = MetricRecord({weight_key: len(labels)})
        content = RecordDict({"arrays": make_record(model), "metrics": metrics})
        return Message(content, reply_to=request)

    return RequestResponder(app, Context(1, EDGES.index(edge) + 1, {}, RecordDict(), {}))


def make_record(model):
    return ArrayRecord({name: tensor.float() for name, tensor in model.state_dict().items()})


def train_with_flower(strategy, has_norm):
    """Return the `state_dict` that `Strategy.start` ends with."""
    grid = MemoryGrid({edge: make_edge(edge, has_norm, strategy.weighted_by_key) for edge in EDGES})
    strategy.fraction_evaluate = 0.0
    config = ConfigRecord({"lr": LR})
    result = strategy.start(grid, make_record(build(has_norm)), ROUNDS, train_config=config)
    return result.arrays.to_torch_state_dict()


class RateHalver(FedAvgM):
    """Scales its own step with the config's rate, so that the model shows each value."""

    def __init__(self):
        super().__init__(server_learning_rate=0.5)

    def configure_train(self, server_round, arrays, config, grid):
        if server_round in (3, 5):
            config["lr"] *= 0.5
        self.server_learning_rate = config["lr"] / LR
        return super().configure_train(server_round, arrays, config, grid)


class CopySender(FedAvgM):
    def configure_train(self, server_round, arrays, config, grid):
        return super().configure_train(server_round, self.current_arrays or arrays, config, grid)


class RateReporter(FedAvg):
    def configure_train(self, server_round, arrays, config, grid):
        self.lr = config["lr"]
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, replies)[0], MetricRecord({"lr": self.lr})


class OwnStarter(FedAvg):
    def start(self, *arguments, **options):
        return super().start(*arguments, **options)


class MetricSeeker(FedAvg):
    def aggregate_train(self, server_round, replies):
        self.scores = [reply.content["metrics"].get("f1", 0) for reply in replies]
        return super().aggregate_train(server_round, replies)


class MetricReader(FedAvg):
    def aggregate_train(self, server_round, replies):
        return replies[0].content["metrics"]["f1"]


class EpochReader(FedAvg):
    def configure_train(self, server_round, arrays, config, grid):
        return config["epochs"]


class LibraryCaller(FedAvg):
    def aggregate_train(self, server_round, replies):
        json.dumps(replies)


class Quitter(FedAvg):
    def aggregate_train(self, server_round, replies):
        sys.exit(0)


class OlderStrategy(OlderAdam):
    pass


class RoundMarker(FedAvg):
    def aggregate_train(self, server_round, replies):
        Path(f"round-{server_round}").touch()
        return super().aggregate_train(server_round, replies)


class PatientTask(hierfl.Classification):
    """Its evaluation of the first round ends only when `RoundMarker` has seen the last."""

    def metrics(self, model, batch):
        deadline = monotonic() + 60
        while Path("round-1").exists() and not Path(f"round-{ROUNDS}").exists():
            assert monotonic() < deadline, "the rounds wait for this evaluation"
            sleep(0.02)
        return super().metrics(model, batch)


class NoisyTask(hierfl.Classification):
    def metrics(self, model, batch):
        return super().metrics(model, (batch[0] + torch.randn_like(batch[0]), batch[1]))
