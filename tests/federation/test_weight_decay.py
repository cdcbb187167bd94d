"""Weight decay shrinks the weights as PyTorch's AdamW does; stored runs keep their former rule."""

from __future__ import annotations

import numpy as np
import pytest
import torch
import yaml

from hierfl.algorithms import BUILT_IN_ALGORITHMS
from hierfl.algorithms.base import LocalSteps
from hierfl.config import load_config
from hierfl.config.formats import convert_for_nodes, upgrade_config
from hierfl.config.stored_reading import inherit_reader_settings
from tests.federation.weight_changes import BIAS, RATES, START, moved

LOCAL = [name for name, kind in BUILT_IN_ALGORITHMS.items() if issubclass(kind, LocalSteps)]


def measure_decay(*sets):
    sets = (*sets, "algorithm.edge_steps=3", RATES)
    return moved(*sets, "algorithm.weight_decay=2") - moved(*sets)


def shrink_with_adamw(lr, steps):
    weights = torch.ones(1, requires_grad=True)
    weights.grad = torch.zeros(1)
    optimizer = torch.optim.AdamW([weights], lr=lr, weight_decay=2)
    for _ in range(steps):
        optimizer.step()
    return weights.item() - 1


@pytest.mark.some(2)
@pytest.mark.parametrize("name", LOCAL)
def test_each_local_step_decays_the_weights(name):
    expected = shrink_with_adamw(0.01, 3 * 20) * START
    expected[BIAS] = shrink_with_adamw(0.03, 3 * 20) * START[BIAS]
    decay = measure_decay(f"algorithm.name={name}", "algorithm.options.local_steps=20")
    np.testing.assert_allclose(decay, expected, atol=2e-5)


def test_the_former_rule_ignores_local_steps():
    expected = -0.01 * 2 * 3 * START
    expected[BIAS] *= 3
    decay = measure_decay("algorithm.name=hier-fedavg", "algorithm.decay_rule=summed")
    np.testing.assert_allclose(decay, expected, atol=1e-6)


def test_only_a_resumed_run_of_an_earlier_release_keeps_the_former_rule(tmp_path):
    config = load_config(None, ["algorithm.weight_decay=0.1"])
    stored = {"format": 2, "algorithm": {"weight_decay": 0.1}}
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(stored))
    resumed = inherit_reader_settings(config, tmp_path, resumes=True)
    assert resumed.algorithm.decay_rule == "summed"
    assert inherit_reader_settings(config, tmp_path).algorithm.decay_rule is None
    for run_config in (config, resumed):
        sent = upgrade_config(convert_for_nodes(run_config.model_dump(mode="json")))
        assert sent["algorithm"]["decay_rule"] == run_config.algorithm.decay_rule
