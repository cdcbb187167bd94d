"""Runs in memory whose devices have different batch sizes, and the advice in simulated time."""

from __future__ import annotations

from collections import defaultdict

import pytest
import torch
from safetensors.torch import load_file
from torch.nn.functional import cross_entropy, linear
from torch.utils.data import DataLoader, TensorDataset

from hierfl import Classification
from tests.federation.memory_runs import ROUNDS, STEPS, model, run
from tests.federation.round_times import time_round
from tests.support.samples import tiny

EXAMPLES = {"east-0": 40, "east-1": 100, "east-2": 160, "west-0": 200}
SIZES = {"east-0": 30, "east-1": 3, "east-2": 12, "west-0": 5}
BY_DEVICE = "algorithm.batch_size={'*': 5, east-*: 12, east-0: 30, east-1: 3}"
OWN_DATA = ("data.partition.kind=own", f"task={__name__}:RecordingTask")

passes = defaultdict(list)
loader_sizes = {}


class RecordingTask(Classification):
    """Records the weights and the batch of each pass."""

    def load(self, node):
        self.name = node.name
        return super().load(node)

    def loss(self, module, batch):
        if module.training:
            weights = {name: value.detach().clone() for name, value in module.named_parameters()}
            passes[self.name].append((weights, batch))
        return super().loss(module, batch)


def load_own(name, batch_size):
    loader_sizes[name] = batch_size
    (inputs, labels), test = tiny.load()
    count = EXAMPLES.get(name, 10)
    return DataLoader(TensorDataset(inputs[:count], labels[:count]), batch_size), test


def load_common(batch_size):
    loader_sizes["common"] = batch_size
    return tiny.load()


@pytest.fixture(autouse=True)
def forget_records():
    passes.clear()
    loader_sizes.clear()


def run_own(out, *sets):
    return run(out, *OWN_DATA, f"data.dataset={__name__}:load_own", BY_DEVICE, *sets)


@pytest.mark.some(1)
@pytest.mark.parametrize(
    "sets",
    [
        ["algorithm.name=hier-signsgd", "hosts={both: [east-0, east-1]}"],
        ["algorithm.name=dc-hier-signsgd"],
        ["algorithm.name=hier-fedavg", "algorithm.options={local_steps: 2}"],
        ["algorithm.name=ef-muon", "mobility={probability: 0.5}"],
        ["algorithm.name=ef-fedavg", "adapt={steps: 2, alone: true}"],
    ],
    ids=" ".join,
)
def test_each_pass_of_a_device_has_the_devices_size(tmp_path, caplog, sets):
    run_own(tmp_path, *sets)
    for name, size in SIZES.items():
        assert len(passes[name]) >= ROUNDS * STEPS
        assert {len(batch[0]) for _, batch in passes[name]} == {size}
        assert loader_sizes[name] == size
    assert "not used" not in caplog.text


def test_a_devices_weight_is_its_samples_and_not_its_batch(tmp_path):
    """One step of `hier-sgd` against PyTorch, on the minibatches that the devices have drawn."""
    algorithm = "algorithm={name: hier-sgd, lr: 0.5, momentum: 0, rounds: 1, edge_steps: 1}"
    run(tmp_path, *OWN_DATA, f"data.dataset={__name__}:load_own", algorithm, BY_DEVICE)
    weights = passes["east-0"][1][0]
    first, first_bias, last, last_bias = (value.requires_grad_() for value in weights.values())
    for name, examples in EXAMPLES.items():
        _, (inputs, labels) = passes[name][1]  # the first pass is the trial at the start
        hidden = linear(inputs.flatten(1), first, first_bias).relu()
        loss = cross_entropy(linear(hidden, last, last_bias), labels)
        (loss * examples / sum(EXAMPLES.values())).backward()
    saved = load_file(tmp_path / "model.safetensors")
    for name, parameter in weights.items():
        torch.testing.assert_close(saved[name], parameter - 0.5 * parameter.grad)


def test_a_common_loader_gets_the_smallest_size(tmp_path):
    run(tmp_path, f"data.dataset={__name__}:load_common", BY_DEVICE)
    assert loader_sizes == {"common": 3}


def test_equal_sizes_give_the_model_of_the_plain_number(tmp_path):
    plain = run(tmp_path / "plain", "algorithm.batch_size=9")
    equal = run(tmp_path / "equal", "algorithm.batch_size={east-*: 9, west-0: 9}")
    other = run(tmp_path / "other", "algorithm.batch_size={east-*: 9, west-0: 8}")
    assert model(plain) == model(equal) != model(other)


def test_the_clock_and_the_plan_follow_the_batch(tmp_path):
    result = run(tmp_path, BY_DEVICE, "speeds={'*': 1s + 100ms/sample}")
    assert time_round(result) == pytest.approx((STEPS * (1 + 3),) * 2, rel=0.01)


def test_the_clock_counts_only_the_samples_that_a_device_has(tmp_path):
    result = run(
        tmp_path,
        "algorithm.batch_size=1000",
        "speeds={'*': 10ms/sample}",
        "edges=[{name: a, devices: 4}]",
    )
    assert result.summary["wall_s"] == pytest.approx(ROUNDS * STEPS * 1.25, rel=0.01)
