"""An app may call `torch.set_default_device`; here `meta` stands for a GPU."""

import pytest
import torch
from torch import nn
from torch.testing import assert_close

from tests.support.nodes.vote_kinds import VOTE_KINDS, run_voted_round

STEPS = 4


def build():
    shapes_and_dtypes = [((40, 50), torch.float32), ((7,), torch.float32), ((3,), torch.complex64)]
    return nn.ParameterList(
        torch.ones(shape, dtype=dtype, device="cpu") for shape, dtype in shapes_and_dtypes
    )


def run_round(kind, default_device):
    def train(name, net):
        torch.set_default_device(default_device)  # for this node's thread
        generator = torch.Generator().manual_seed(ord(name))
        optimizer = VOTE_KINDS[kind].make_optimizer([*net.parameters()])
        for _ in range(STEPS):
            for weight in net.parameters():
                options = {"dtype": weight.dtype, "device": "cpu", "generator": generator}
                weight.grad = torch.randn(weight.shape, **options)
            optimizer.step()
        return net.state_dict()

    return run_voted_round(kind, build, train, STEPS)


@pytest.mark.parametrize("kind", VOTE_KINDS)
def test_the_default_device_does_not_change_a_vote(kind):
    assert_close(run_round(kind, "meta"), run_round(kind, None), rtol=0, atol=0)
