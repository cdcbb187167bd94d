"""With `loss.balance`, models are judged by the weighted loss that they are trained with."""

from __future__ import annotations

import pytest
import torch
from sklearn.metrics import log_loss

from hierfl.config import load_config
from hierfl.datastats.facts import Facts
from hierfl.learning.training.tasks import make_task


def test_loss_over_all_devices_is_that_of_scikit_learn():
    class_weights = [50 / 90, 50 / 10, 1]
    config = load_config(None, ["loss.balance=true"])
    task = make_task(config, Facts(100, labels=(0, 1, 2), counts=(90, 10, 0)))
    labels = torch.tensor([0] * 8 + [1, 0, 1, 2])
    outputs = torch.randn(12, 3, generator=torch.Generator().manual_seed(0))
    batches = zip(outputs.split(4), labels.split(4), strict=True)
    devices = [task.metrics(torch.nn.Identity(), batch) for batch in batches]
    sums = {
        name: sum(torch.tensor(device_sums[name]).double() for device_sums in devices)
        for name in devices[0]
    }
    weights = [class_weights[label] for label in labels]
    expected = log_loss(labels, outputs.double().softmax(1), sample_weight=weights)
    assert task.compute(sums) == {
        "loss": pytest.approx(expected, rel=1e-5),
        "accuracy": pytest.approx((outputs.argmax(1) == labels).float().mean().item()),
    }
