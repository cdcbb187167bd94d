"""What a batch or a task holds goes to the model's GPU, and the originals stay on the host."""

from __future__ import annotations

from collections import UserDict, defaultdict, namedtuple
from copy import copy
from dataclasses import dataclass
from types import MappingProxyType, SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils.rnn import pack_sequence
from torch.utils.data import TensorDataset

from hierfl import Data, Task
from hierfl.learning.data.samples import TensorSamples
from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.runtime.compute_device import move_batch
from hierfl.learning.training.task_device import keep_task_on_host, move_model_and_task
from tests.support.machines.imitated_gpu import GPU, HOST, imitate_gpus

Pair = namedtuple("Pair", ["x", "name"])


@dataclass(frozen=True, slots=True)
class Frozen:
    x: torch.Tensor


class Plain:
    def __init__(self, x):
        self.x = x
        self.itself = self


class MovingInPlace:
    def __init__(self, x):
        self.x = x
        self.lengths = torch.ones(2)

    def to(self, device):
        self.x = self.x.to(device)


# How a tensor is put into each holder, and how it is found there.
HOLDERS = {
    "nested": (lambda x: [({"a": x}, "text", None)], lambda batch: batch[0][0]["a"]),
    "named tuple": (lambda x: Pair(x, "text"), lambda batch: batch.x),
    "dataclass": (Frozen, lambda batch: batch.x),
    "namespace": (lambda x: SimpleNamespace(x=[x]), lambda batch: batch.x[0]),
    "defaultdict": (lambda x: defaultdict(list, a=x), lambda batch: batch["a"]),
    "mapping": (lambda x: UserDict(a=x), lambda batch: batch["a"]),
    "read-only mapping": (lambda x: MappingProxyType({"a": x}), lambda batch: batch["a"]),
    "object": (Plain, lambda batch: batch.itself.x),
    "object with to": (MovingInPlace, lambda batch: batch.x),
    "module": (nn.CrossEntropyLoss, lambda batch: batch.weight),
}


@pytest.fixture(autouse=True)
def gpus():
    with imitate_gpus() as imitated:
        yield imitated


def move_task(task, data=None):
    move_model_and_task(FlatModel(nn.Linear(2, 2)), task, GPU, data)
    return task


def move_as_attribute(holder):
    task = Task()
    task.held = holder
    return move_task(task).held


@pytest.mark.parametrize("name", HOLDERS)
def test_a_tensor_moves_in_a_copy_of_its_holder(name):
    wrap, unwrap = HOLDERS[name]
    holder = wrap(torch.arange(2.0))
    copies = [move_as_attribute(holder)]
    if name != "module":
        copies.append(move_batch([holder], GPU)[0])
    for moved in copies:
        assert type(moved) is type(holder)
        assert unwrap(moved).device == GPU
        assert unwrap(moved).tolist() == [0, 1]
    assert unwrap(holder).device == HOST


def test_a_batch_with_a_method_to_keeps_its_lengths_on_the_host():
    packed, own = move_batch((pack_sequence([torch.ones(2)]), MovingInPlace(torch.ones(2))), GPU)
    assert (packed.data.device, packed.batch_sizes.device, own.lengths.device) == (GPU, HOST, HOST)


def test_data_stay_on_the_host_and_the_model_is_not_copied():
    task = Task()
    model = FlatModel(nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2).requires_grad_(False)))
    task.inputs = torch.ones(9, 2)
    task.dataset = TensorDataset(torch.ones(9, 2))
    task.rows = [*torch.ones(1001, 2)]
    task.layers = [model.module, model.module[1], nn.Linear(2, 2)]
    move_model_and_task(model, task, GPU, Data(TensorSamples(task.inputs[:5])))
    assert {task.inputs.device, task.dataset[0][0].device, task.rows[0].device} == {HOST}
    assert task.layers[:2] == [model.module, model.module[1]]
    assert task.layers[2].weight.device == GPU


def test_on_the_host_a_task_has_the_current_values_and_keeps_its_changes():
    task = Task()
    task.counts = torch.zeros(2)
    task.own = torch.zeros(2, device=GPU)
    counts = move_task(task).counts.add_(1)
    with keep_task_on_host(copy(task)):
        assert task.own.device == GPU
        task.counts.add_(torch.ones(2))
    assert task.counts is counts
    assert (counts.device, counts.tolist()) == (GPU, [2, 2])


def test_buffers_and_personal_parameters_need_one_copy_for_each_dtype(gpus):
    model = FlatModel(nn.Sequential(*(nn.BatchNorm1d(2) for _ in range(9))), ["*.bias"])
    model.to(GPU)
    buffers = np.arange(model.buffer_layout.d, dtype=np.float32)
    personal = np.arange(model.personal_layout.d, dtype=np.float32)
    gpus.copies.clear()
    model.set_buffers(buffers)
    model.set_personal(personal)
    assert (model.buffers() == buffers).all()
    assert (model.personal() == personal).all()
    assert gpus.copies[GPU] == 2 * (2 + 1)
