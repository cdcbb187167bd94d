"""A user's model may reshape and change its inputs in place, as with a DataLoader's batches."""

import json

import pytest
import torch
from safetensors.torch import load_model
from torch import nn

import hierfl
from tests.support.samples.class_loaders import make_topology
from tests.support.suite.expected_warnings import NO_BETTER_THAN_BASELINE, allow_warnings


class InPlace(nn.Linear):
    def forward(self, inputs):
        inputs /= 2
        return super().forward(inputs.view(-1).view(-1, 3))


def build():
    return InPlace(3, 2)


def load():
    table = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
    return [(part[:, :3], (part[:, 0] > 0).long()) for part in table.split(30)]


@allow_warnings(NO_BETTER_THAN_BASELINE)
def test_batches_are_contiguous_copies(tmp_path):
    hierfl.run(make_topology("iid", __name__), out=tmp_path, progress=False)
    model = build()
    load_model(model, tmp_path / "model.safetensors")
    inputs, targets = load()[1]
    hierfl.load_model(tmp_path).predict(inputs)
    plain = nn.functional.cross_entropy(model(inputs.contiguous()), targets).item()
    reported = json.loads((tmp_path / "model.json").read_text())["metrics"]["loss"]
    assert reported == pytest.approx(plain, rel=1e-5)
