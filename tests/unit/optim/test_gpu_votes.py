"""Each kind of vote on imitated GPUs: the CPU's bits, and few copies for any number of tensors."""

from __future__ import annotations

import operator

import pytest
import torch
from torch import nn
from torch.testing import assert_close

from hierfl import optim
from hierfl.flower.tallies import _TALLIES
from hierfl.learning.runtime import joint_copies
from tests.support.machines.imitated_gpu import GPU, HOST, SECOND_GPU, imitate_gpus
from tests.support.nodes.vote_kinds import VOTE_KINDS, run_voted_round
from tests.support.nodes.voting_nodes import fill_weights

STEPS = 3
MAX_COPIES = 12
"""In any step, for each GPU; the first of a message also compares and measures the tensors."""

SHAPES = [(4, 3), (5,), (2, 2, 3), ()]
DTYPES = [torch.float32, torch.float16]


def run_votes(kind, devices, repeats, gpus=None, is_tied=False):
    """Return two nodes' weights after a round with votes, and the copies in each step of one."""
    places = [(shape, dtype, device) for shape in SHAPES for dtype in DTYPES for device in devices]
    places *= repeats
    copies = []

    def build():
        tensors = (torch.empty(shape, dtype=dtype) for shape, dtype, _ in places)
        return fill_weights(nn.ParameterList(tensors))

    def train(name, net):
        generator = torch.Generator().manual_seed(ord(name))
        for parameter, (_, _, device) in zip(net, places, strict=True):
            parameter.data = parameter.data.to(device)
        optimizer = VOTE_KINDS[kind].make_optimizer([*net])
        if is_tied:
            optimizer.param_groups[0]["params"] += [net[0], net[-1]]
        for _ in range(STEPS):
            for parameter in net:
                # The zeros give vectors a mask.
                gradient = torch.randn(parameter.shape, generator=generator).hardshrink()
                parameter.grad = gradient.to(parameter)
            before = gpus and gpus.copies.copy()
            optimizer.step()
            if gpus and name == "a":
                copies.append(gpus.copies - before)
        return {key: tensor.cpu() for key, tensor in net.state_dict().items()}

    return run_voted_round(kind, build, train, STEPS), copies[-STEPS:]


def test_these_are_all_kinds_of_vote():
    assert {kind.rule for kind in VOTE_KINDS.values()} == {*_TALLIES}
    assert {*optim.__all__} <= {*VOTE_KINDS}


@pytest.mark.medium
@pytest.mark.parametrize("kind", VOTE_KINDS)
def test_a_vote_on_gpus_has_the_bits_of_the_cpu(kind):
    expected, _ = run_votes(kind, [HOST] * 3, 1, is_tied=True)
    with imitate_gpus():
        weights, _ = run_votes(kind, [GPU, HOST, SECOND_GPU], 1, is_tied=True)
    assert_close(weights, expected, rtol=0, atol=0)


@pytest.mark.some(1)
@pytest.mark.parametrize("kind", VOTE_KINDS)
def test_the_copies_of_a_step_do_not_depend_on_the_number_of_tensors(kind):
    with imitate_gpus() as gpus:
        few, many = (run_votes(kind, [GPU, SECOND_GPU], repeats, gpus)[1] for repeats in (1, 2))
    # The first run also sends a table to each GPU, which is kept.
    assert all(map(operator.le, many, few))
    assert 0 < max(step[device] for step in many for device in (GPU, SECOND_GPU)) <= MAX_COPIES


def test_a_joint_copy_is_bounded_in_size(monkeypatch):
    monkeypatch.setattr(joint_copies, "MAX_JOINED_BYTES", 24)
    tensors = [torch.arange(float(size)) for size in (9, 2, 0, 4, 3, 3)] + [torch.eye(2)[:, :1].T]
    with imitate_gpus() as gpus:
        moved = joint_copies.copy_together(tensors, [GPU] * len(tensors))
        assert gpus.copies[GPU] == 4
        assert all(tensor.device == GPU for tensor in moved)
        assert_close(joint_copies.copy_to_host(moved), tensors)
