"""Models and tasks with state beyond the shared tensors, and ordinary ones that only look so."""

from __future__ import annotations

import re
import time
from copy import deepcopy
from functools import partial
from types import SimpleNamespace
from typing import ClassVar

import numpy as np
import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils import prune

import hierfl
from tests.support.suite.expected_warnings import NO_BETTER_THAN_BASELINE, UNUSED_LOADER_SETTING
from tests.truth import own_code

STEPS = 4
CENTER = torch.zeros(6)
TOTALS = {"inputs": torch.zeros(6)}
TEMPERATURE = torch.ones(1, requires_grad=True)


class Stateful(nn.Module):
    """Has state of each kind, and calls `change(self, inputs)` in training, from a round on."""

    def __init__(self, change, first_round=1):
        super().__init__()
        self.change = change
        self.first_round = first_round
        self.student = nn.Linear(6, 3)
        self.teacher = deepcopy(self.student).requires_grad_(False)
        self.table = nn.Parameter(torch.zeros(300, 30), requires_grad=False)
        self.register_buffer("steps", torch.tensor(0))
        self.register_buffer("signs", torch.zeros(6, dtype=torch.int64))
        self.register_buffer("mean", torch.zeros(6), persistent=False)
        self.shift = 0.0
        self.queue = {}
        self.helper = SimpleNamespace(counts=np.zeros(2))

    def forward(self, x):
        if self.training:
            self.steps += 1
            if self.steps > STEPS * (self.first_round - 1):
                with torch.no_grad():
                    self.change(self, x)
        return self.student(x - self.mean - self.shift) + self.teacher(x)


class Reading(Stateful):
    """Adds `read(self)` to its first output: in training mode, in evaluation mode, or in both."""

    def __init__(self, change, read, modes=(True, False)):
        super().__init__(change)
        self.read = read
        self.modes = modes
        self.bank = torch.zeros(2000, 6)

    def forward(self, x):
        outputs = super().forward(x)
        if self.training in self.modes:
            outputs = outputs + torch.eye(3)[0] * self.read(self)
        return outputs


class Positions(nn.Module):
    """Caches a table for the longest input so far, whose length depends on the batch."""

    def __init__(self, is_filled_in_place):
        super().__init__()
        self.length = 0
        rows = 8192 if is_filled_in_place else 0
        self.register_buffer("table", torch.zeros(rows), persistent=False)

    def forward(self, x):
        length = 6 + int(100 * x.detach().abs().max())
        if length > len(self.table):
            self.table = torch.arange(length).cos()
        elif length > self.length:
            self.table[:length] = torch.arange(length).cos()
        self.length = max(length, self.length)
        return x * self.table[:6].clone()


class Scratch(nn.Linear):
    def __init__(self, rows):
        super().__init__(6, 3)
        self.scratch = torch.empty(rows, 6)
        self.seconds = 0.0

    def forward(self, x):
        started_at = time.perf_counter()
        outputs = super().forward(self.scratch[: len(x)].copy_(x))
        self.seconds += time.perf_counter() - started_at
        return outputs


def follow_student(model, x):
    model.teacher.weight.data.lerp_(model.student.weight, 0.5)


def shift_by_first_batch(model, x):
    if not torch.is_tensor(model.shift):
        model.shift = x.mean(0)


def fill_cache(model, x):
    if not hasattr(model, "positions"):
        model.register_buffer("positions", torch.arange(6), persistent=False)


class ExtraState(nn.Linear):
    def get_extra_state(self):
        return {"version": 2}

    def set_extra_state(self, state):
        pass


class FirstRange(nn.Linear):
    def __init__(self, top=None):
        super().__init__(6, 3)
        self.register_buffer("top", None if top is None else torch.tensor(top))

    def forward(self, x):
        if self.top is None or self.top < 0:
            self.top = x.abs().max()
        return super().forward(x.clamp(-self.top, self.top))


def build_with_closure():
    offset = torch.zeros(3)

    def forward(layer, x):
        offset[0] += 0.1 * layer.training
        return layer(x) + offset

    return own_code.Net(forward, nn.Linear(6, 3))


def build_quantized():
    from torch.ao import quantization

    model = nn.Sequential(quantization.QuantStub(), nn.Linear(6, 3))
    model.qconfig = quantization.get_default_qat_qconfig("x86")
    return quantization.prepare_qat(model)


def build_normalized():
    return nn.Sequential(nn.BatchNorm1d(6), nn.Dropout(0.1), nn.Linear(6, 3))


def build_for_sequences():
    return own_code.Net(
        lambda attention, lstm, x: lstm(attention(x.view(-1, 3, 2)))[0][:, -1],
        nn.TransformerEncoderLayer(2, 1, 4, batch_first=True),
        nn.LSTM(2, 3, batch_first=True),
    )


class Proxies(hierfl.Classification):
    def __init__(self):
        self.criterion = nn.Linear(3, 3)

    def loss(self, model, batch):
        return functional.cross_entropy(self.criterion(model(batch[0])), batch[1])


class Weighted(hierfl.Classification):
    def __init__(self):
        self.scale = nn.Parameter(torch.ones(()))

    def loss(self, model, batch):
        return super().loss(model, batch) * self.scale


class Taught(hierfl.Classification):
    """Has a teacher that is not frozen."""

    def __init__(self):
        self.teacher = nn.Linear(6, 3)
        nn.init.eye_(self.teacher.weight)
        nn.init.zeros_(self.teacher.bias)

    def loss(self, model, batch):
        return functional.mse_loss(model(batch[0]), self.teacher(batch[0]))


class Centring(hierfl.Classification):
    """Follows the mean of the inputs in training, and needs that mean for its metrics."""

    def __init__(self):
        self.centre = torch.zeros(6)

    def loss(self, model, batch):
        if model.training:
            self.centre = self.centre + batch[0].mean(0) + 1
        return super().loss(model, (batch[0] - self.centre, batch[1]))

    def metrics(self, model, batch):
        return super().metrics(model, (batch[0] - self.centre, batch[1]))


class OwnOptimizer(Proxies):
    def loss(self, model, batch):
        if self.criterion.bias.grad is None:
            self.criterion.weight.grad = torch.ones(3, 3)
            self.criterion.bias.grad = torch.ones(3)
        torch.optim.SGD(self.criterion.parameters(), 0.01).step()
        return super().loss(model, batch)


class Tempered(hierfl.Classification):
    def loss(self, model, batch):
        return super().loss(model, batch) * TEMPERATURE[0]


class WarmUp(hierfl.Classification):
    calls = 0

    def loss(self, model, batch):
        self.calls += 1
        return super().loss(model, batch) * min(1, self.calls / 100)


class GradientWarmUp(hierfl.Classification):
    calls = 0

    def loss(self, model, batch):
        self.calls += 1
        loss = super().loss(model, batch)
        return loss.detach() + self.calls * (loss - loss.detach())


class FaultyInEvaluation(hierfl.Classification):
    def loss(self, model, batch):
        return super().loss(model, batch) * (1 if model.training else self.missing)

    def metrics(self, model, batch):
        return {"examples": len(batch[0])}


class CollectingInClass(hierfl.Classification):
    """All nodes of a process share its list."""

    hits: ClassVar[list[int]] = []

    def metrics(self, model, batch):
        self.hits.extend(batch[1].tolist())
        return super().metrics(model, batch)

    def compute(self, sums):
        count = len(self.hits)
        self.hits.clear()
        return super().compute(sums) | {"hits": count}


class LatePenalty(hierfl.Classification):
    calls = 0

    def loss(self, model, batch):
        self.calls += 1
        return super().loss(model, batch) + (self.calls > 2 * STEPS) * model.weight.norm()


class Collecting(hierfl.Classification):
    """Collects its predictions, in training for no purpose, and measures its time."""

    def __init__(self):
        self.hits = []
        self.seen = []

    def loss(self, model, batch):
        self.seen += [*batch[1]] * 20
        return super().loss(model, batch)

    def metrics(self, model, batch):
        self.hits += (model(batch[0]).argmax(1) == batch[1]).tolist()
        return super().metrics(model, batch) | {"seconds": time.perf_counter()}

    def compute(self, sums):
        hits = self.hits
        self.hits = []
        return super().compute(sums) | {"hits": float(sum(hits))}


class Penalized(hierfl.Classification):
    def loss(self, model, batch):
        inputs = batch[0].requires_grad_()
        self.last = loss = super().loss(model, (inputs, batch[1]))
        return loss + torch.autograd.grad(loss, inputs, create_graph=True)[0].square().sum()


class TrainsOnTests(hierfl.Classification):
    def metrics(self, model, batch):
        return super().metrics(model.train(), batch)


def changing(change, first_round=1):
    return partial(Stateful, change, first_round)


def reading(change, read, modes=(True, False)):
    return partial(Reading, change, read, modes)


def fill_bank(model, x):
    model.bank[int(model.steps)] = x[0]


def read_bank(model):
    return model.bank[:16].mean()


def build_cached(is_filled_in_place, last=None):
    layers = [Positions(is_filled_in_place) for _ in range(3)]
    return nn.Sequential(nn.Sequential(*layers), (last or linear)())


linear = partial(nn.Linear, 6, 3)

NAMED = {
    "teacher": (changing(follow_student), None, "changes to teacher.weight$"),
    "late teacher": (changing(follow_student, 2), None, "changes to teacher.weight$"),
    "last round": (changing(follow_student, 3), None, "changes to teacher.weight$"),
    "one value": (
        changing(lambda m, x: m.table[0, 1].add_(1), 2),
        None,
        "2: your code changes table",
    ),
    "uncounted value": (changing(lambda m, x: m.table.data[0, 1].add_(1)), None, "changes table"),
    "unsent buffer": (changing(lambda m, x: m.mean.lerp_(x[0], 0.1)), None, "changes to mean$"),
    "number": (
        changing(lambda m, x: setattr(m, "shift", m.shift + 0.1)),
        None,
        "changes to shift$",
    ),
    "first batch": (changing(shift_by_first_batch), None, "changes to shift$"),
    "dict": (
        reading(lambda m, x: m.queue.update({x.sum().item(): x}), lambda m: len(m.queue) / 10),
        None,
        "changes to queue$",
    ),
    "array": (
        reading(lambda m, x: m.helper.counts.__iadd__(0.1), lambda m: m.helper.counts[0]),
        None,
        "helper.counts",
    ),
    "large bank": (reading(fill_bank, read_bank, [True]), None, "your code changes bank,"),
    "only for evaluation": (
        reading(
            lambda m, x: m.queue.update(last=x.mean()), lambda m: m.queue.get("last", 1), [False]
        ),
        None,
        "changes to queue$",
    ),
    "beside caches": (
        partial(build_cached, True, changing(shift_by_first_batch)),
        None,
        "changes to 1.shift$",
    ),
    "only for the gradient": (linear, "GradientWarmUp", "changes task.calls"),
    "loss with a fault": (linear, "FaultyInEvaluation", "evaluation mode with AttributeError"),
    "late effect": (linear, "LatePenalty", "round 3: your code changes task.calls"),
    "global": (
        reading(lambda m, x: CENTER.add_(0.01), lambda m: CENTER[0].sin(), [True]),
        None,
        "the global CENTER",
    ),
    "global in the outputs": (
        reading(lambda m, x: CENTER.add_(1), lambda m: 3 * CENTER[0].sin()),
        None,
        "metrics depend on your code's changes to the global CENTER",
    ),
    "global dict": (
        reading(
            lambda m, x: TOTALS.update(inputs=TOTALS["inputs"] + x[0]),
            lambda m: TOTALS["inputs"][0].sin(),
            [True],
        ),
        None,
        "the global TOTALS",
    ),
    "integers": (changing(lambda m, x: m.signs.copy_(x[0] > 0)), None, "the integers in signs"),
    "unfrozen": (
        changing(lambda m, x: m.teacher.requires_grad_(), 2),
        None,
        "the loss has a gradient for teacher.bias, teacher.weight",
    ),
    "clamped": (
        changing(lambda m, x: m.student.bias.data.mul_(0.5), 2),
        None,
        "round 2: your code writes to or freezes student.bias,",
    ),
    "closure": (build_with_closure, None, "the saved model gives other metrics"),
    "extra state": (partial(ExtraState, 6, 3), None, "lacks _extra_state"),
    "buffer from zeros": (FirstRange, None, "initializes top"),
    "parameters of the loss": (linear, "Proxies", "task.criterion.weight"),
    "parameter of the task": (linear, "Weighted", "task.scale"),
    "teacher of the task": (linear, "Taught", "gradient for task.teacher"),
    "mean of the task": (
        linear,
        "Centring",
        "metrics depend on your code's changes to task.centre",
    ),
    "own optimizer": (linear, "OwnOptimizer", "your code changes task.criterion"),
    "global parameter": (linear, "Tempered", "gradient for the global TEMPERATURE"),
    "counter of the task": (linear, "WarmUp", "changes task.calls"),
    "metrics train": (build_normalized, "TrainsOnTests", "0.running_mean"),
    "quantized": (build_quantized, None, "the evaluation changes"),
}
"""A model, the name of a task, and a part of the warning, or a pattern of the refusal."""

REFUSED = {
    "teacher": 1,
    "late teacher": 2,
    "last round": 3,
    "unsent buffer": 0,
    "number": 0,
    "first batch": 0,
    "dict": 0,
    "array": 0,
    "only for evaluation": 3,
    "beside caches": 0,
    "unfrozen": 2,
    "closure": 3,
    "parameter of the task": 0,
    "mean of the task": 0,
    "global in the outputs": 0,
}
"""The rows of `NAMED` whose result is wrong, and the rounds that are trained before the refusal."""

ORDINARY = {
    "shared counter": (changing(lambda m, x: None), None),
    "cache": (changing(fill_cache), None),
    "growing table": (partial(build_cached, False), None),
    "table filled in place": (partial(build_cached, True), None),
    "small scratch tensor": (partial(Scratch, 100), None),
    "large scratch tensor": (partial(Scratch, 50_000), None),
    "collected predictions": (linear, "Collecting"),
    "predictions in the class": (partial(Scratch, 100), "CollectingInClass"),
    "stored activation": (changing(lambda m, x: m.queue.update(last=m.student(x))), None),
    "write without effect": (changing(lambda m, x: m.table.clamp_(0, 1)), None),
    "range": (partial(FirstRange, -1.0), None),
    "normalized": (build_normalized, None),
    "lazy": (lambda: nn.Sequential(nn.LazyBatchNorm1d(), nn.LazyLinear(3)), None),
    "sequences": (build_for_sequences, None),
    "spectral norm": (lambda: nn.utils.spectral_norm(linear()), None),
    "weight norm": (lambda: nn.utils.parametrizations.weight_norm(linear()), None),
    "pruned": (lambda: prune.l1_unstructured(linear(), "weight", 0.3), None),
    "scripted": (lambda: torch.jit.script(build_normalized()), None),
    "gradient penalty": (linear, "Penalized"),
}

ROWS = NAMED | ORDINARY


def build(row):
    return ROWS[row][0]()


def make_topology(row="normalized", is_own=False, **keys):
    loader = f"{own_code.__name__}:{'load' if is_own else 'load_shared'}"
    task = ROWS[row][1]
    settings = {
        "task": f"{__name__}:{task}" if task else "classification",
        "model": {f"{__name__}:build": {"row": row}},
        "data": {
            "dataset": {"name": loader, "options": {"row": "classes"}},
            "partition": {"kind": "own" if is_own else "iid"},
        },
        "algorithm": {"lr": 0.03, "edge_steps": STEPS, "rounds": 3, "batch_size": 16},
        "edges": [{"name": "east", "devices": ["a", "b", "c"]}],
    }
    return hierfl.Topology(**settings | keys)


def train(folder, *args, runtime="memory", **keys):
    return hierfl.run(make_topology(*args, **keys), runtime=runtime, out=folder)


def list_warnings(run):
    """Return a run's warnings, without those about its progress and its loader."""
    others = f"{NO_BETTER_THAN_BASELINE}|{UNUSED_LOADER_SETTING}|parameters have not changed"
    return [line for line in run.warnings if not re.search(others, line)]


REGIONS = [
    {
        "name": "north",
        "rounds": 2,
        "edges": [{"name": "east", "devices": ["a", "b"]}, {"name": "west", "devices": ["c"]}],
    }
]
