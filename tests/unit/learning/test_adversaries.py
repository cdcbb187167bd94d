"""Devices that lie: what they make of the gradient that they found."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from hierfl.config import load_config
from hierfl.errors import ConfigError
from hierfl.learning.training.node_data import load_node_data, require_facts
from hierfl.learning.training.setup import make_trainer

SETS = ["model=mlp", "data.dataset=tests.support.samples.tiny:load"]


def gradient(*faults: str) -> np.ndarray:
    config = load_config(None, [*SETS, *faults])
    data = load_node_data(config)
    trainer = make_trainer(config, "east-1", data, require_facts(data))
    trainer.compute_gradient(np.random.default_rng(3))
    return trainer.model.gradient.copy()


def test_lies_are_made_of_the_truth_or_of_noise() -> None:
    truth = gradient()
    assert truth.any()
    assert np.array_equal(gradient("faults.scaled_sign_flip=[east-0]"), truth)
    assert np.array_equal(gradient("faults.sign_flip=[east-1]"), -truth)
    assert np.array_equal(gradient("faults.scaled_sign_flip=[east-1]"), np.float32(-10) * truth)
    noise = gradient("faults.random_vote=[east-1]")
    assert abs(np.corrcoef(noise, truth)[0, 1]) < 0.2 and noise.std() == pytest.approx(1, abs=0.1)


def test_nobody_lies_in_two_ways() -> None:
    with pytest.raises(ConfigError, match="the same device 'east-0'"):
        load_config(None, ["faults.scaled_sign_flip=[east-0]", "faults.sign_flip=[east-0]"])


def test_label_flipping_gives_the_gradient_of_the_flipped_labels() -> None:
    config = load_config(None, [*SETS, "faults.label_flip=[east-1]", "algorithm.batch_size=999"])
    data = load_node_data(config)
    trainer = make_trainer(config, "east-1", data, require_facts(data))
    inputs, labels = trainer.samples.get_batch(slice(None))
    expected = torch.nn.functional.cross_entropy(trainer.model.module(inputs), 1 - labels)
    slopes = torch.autograd.grad(expected, [*trainer.model.module.parameters()])
    assert trainer.compute_gradient(np.random.default_rng(3)) == pytest.approx(expected.item())
    flat = torch.cat([slope.flatten() for slope in slopes])
    np.testing.assert_allclose(trainer.model.gradient, flat, atol=1e-6)
