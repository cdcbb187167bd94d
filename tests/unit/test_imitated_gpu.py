"""The imitated GPUs refuse what real ones refuse, count the copies, and leave no trace."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils.rnn import pack_padded_sequence

from tests.support.machines.imitated_gpu import GPU, SECOND_GPU, imitate_gpus

REFUSED = {
    "sum": lambda there: there + torch.ones(2),
    "sum in place": lambda there: torch.ones(2).add_(there),
    "two GPUs": lambda there: there + there.to(SECOND_GPU),
    "a result": lambda there: torch.cat([(2 * there)[:1], torch.ones(1)]),
    "a gradient": lambda there: compute_gradient(there) + torch.ones(2),
    "layer on the host": nn.Linear(2, 2),
    "input on the host": lambda there: nn.Linear(2, 2).to("mps")(torch.ones(2)),
    "class weights": lambda there: nn.CrossEntropyLoss(torch.ones(2))(there, there),
    "index": lambda there: torch.ones(2)[there.long()],
    "lengths": lambda there: pack_padded_sequence(there.view(1, 2, 1), there.long()),
    "numpy": lambda there: there.numpy(),
    "asarray": np.asarray,
    "float64": lambda there: there.double(),
    "new float64": lambda there: torch.zeros(2, dtype=torch.float64, device=there.device),
}

COPIES = {
    "cpu": (lambda there: there.cpu().numpy(), 1),
    "item": (lambda there: (there.sum().item(), bool(there[0]), there.tolist()), 3),
    "to": (lambda there: there + torch.ones(2).to(there), 1),
    "tensor": (lambda there: there + torch.tensor([1.0, 2.0], device="mps"), 1),
    "copy_": (lambda there: there.copy_(torch.ones(2)), 1),
    "index": (lambda there: there[torch.tensor([0])], 1),
    "equal": (lambda there: torch.equal(there, there), 1),
    "none": (lambda there: there.to("mps") * torch.tensor(2.0) + there.new_zeros(2), 0),
}


def compute_gradient(tensor):
    tensor.requires_grad_().sum().backward()
    return tensor.grad


@pytest.mark.parametrize("name", REFUSED)
def test_what_works_on_the_cpu_is_refused(name):
    if name not in ("two GPUs", "input on the host"):
        REFUSED[name](torch.ones(2))
    with imitate_gpus(), pytest.raises((RuntimeError, TypeError), match=r"device|CPU|float64"):
        REFUSED[name](torch.ones(2, device="mps"))


@pytest.mark.parametrize("name", COPIES)
def test_blocking_copies_are_counted(name):
    use, expected = COPIES[name]
    with imitate_gpus() as gpus:
        use(torch.ones(2, device="mps"))
        assert gpus.copies[GPU] == gpus.copies.total() == expected


def test_float64_can_be_allowed():
    with imitate_gpus(has_float64=True):
        assert torch.ones(2, device="mps").double().device == GPU


def test_threads_follow_the_rules_and_no_trace_is_left():
    def read_patched():
        return threading.Thread.start, torch.backends.mps.is_available, torch.mps.manual_seed

    before = read_patched()
    with ThreadPoolExecutor(1) as pool:
        with imitate_gpus():
            there = torch.ones(2, device="mps")
            assert isinstance(pool.submit(np.asarray, there).exception(), TypeError)
        assert pool.submit(lambda: there.numpy().sum()).result() == 2
    assert there.is_cpu
    assert read_patched() == before
    assert not torch.overrides.has_torch_function((there,))
