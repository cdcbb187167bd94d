"""Clipped and noised gradients: what the accountant takes for granted, one by one."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from scipy import stats
from torch import nn

from hierfl.config import load_config
from hierfl.errors import CheckpointError, ConfigError
from hierfl.learning.data.samples import TensorSamples
from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.training.node_data import load_node_data, require_facts
from hierfl.learning.training.private_trainer import GaussianMechanism, PrivateTrainer
from hierfl.learning.training.tasks import make_task
from hierfl.numerics.rng import make_keyed_generator
from hierfl.numerics.secret_noise import SecretNoiseGenerator
from tests.unit.learning.nets import Average

ALL = GaussianMechanism(rate=1.0, clip=0.5, noise_multiplier=1e-9, max_gradients=1000)


def trainer(
    mechanism: GaussianMechanism,
    inputs: torch.Tensor | None = None,
    module: nn.Module | None = None,
) -> PrivateTrainer:
    torch.manual_seed(0)
    values = torch.randn(40, 6) if inputs is None else inputs
    samples = TensorSamples((values, torch.arange(len(values)) % 3))
    task = make_task(load_config(None, []))
    return PrivateTrainer(task, FlatModel(module or nn.Linear(6, 3)), samples, mechanism)


def at(step: int) -> np.random.Generator:
    return make_keyed_generator(1, "pi-1", 1, step, "minibatch")


def gradient(of: PrivateTrainer, step: int) -> np.ndarray:
    assert of.compute_gradient(at(step)) == 0.0  # no loss is told
    return of.model.gradient.copy()


@pytest.mark.parametrize("scale", [1e-3, 1.0, 1e20, float("nan"), float("inf")])
def test_no_sample_moves_the_sum_by_more_than_clip(scale: float) -> None:
    inputs = torch.randn(10, 6, generator=torch.Generator().manual_seed(3))
    with_it = inputs.clone()
    with_it[4] *= scale
    without = torch.cat((inputs[:4], inputs[5:]))
    labels = torch.cat((torch.arange(10)[:4], torch.arange(10)[5:])) % 3
    whole, less = trainer(ALL, with_it), trainer(ALL, without)
    less.samples = TensorSamples((without, labels))
    less.model.weights[:] = whole.model.weights
    moved = gradient(whole, 1) * 10.0 - gradient(less, 1) * 9.0
    assert np.linalg.norm(moved) <= 0.5 * (1 + 1e-5)
    if not np.isfinite(scale):
        np.testing.assert_allclose(moved, 0, atol=1e-6)


def test_noise_is_normal_and_of_the_size_that_was_asked_for() -> None:
    few = GaussianMechanism(rate=1e-9, clip=0.5, noise_multiplier=3.0, max_gradients=1000)
    private_trainer = trainer(few, module=nn.Sequential(nn.Linear(6, 300), nn.Linear(300, 3)))
    noise = np.concatenate([gradient(private_trainer, step) for step in range(1, 9)]).astype(
        np.float64
    )
    noise *= 1e-9 * 40 / (3.0 * 0.5)
    assert stats.kstest(noise, "norm").pvalue > 0.001
    assert abs(noise.std() - 1) < 0.02


def test_each_sample_is_drawn_by_itself() -> None:
    noise = SecretNoiseGenerator(b"s" * 32, (b"step",))
    drawn = noise.draw_uniform(400_000).reshape(2000, 200) < 0.05
    assert abs(drawn.mean() - 0.05) < 0.002
    sizes = drawn.sum(axis=1)
    assert abs(sizes.var() / (200 * 0.05 * 0.95) - 1) < 0.15  # binomial, not a fixed size


def test_the_noise_is_that_of_secret_step_and_weights_and_of_nothing_public() -> None:
    mechanism = GaussianMechanism(rate=0.2, clip=1.0, noise_multiplier=1.0, max_gradients=1000)
    original, restored = trainer(mechanism), trainer(mechanism)
    restored.restore_state(original.export_state())
    first = gradient(original, 1)
    np.testing.assert_array_equal(first, gradient(original, 1))
    np.testing.assert_array_equal(first, gradient(restored, 1))
    assert not np.array_equal(first, gradient(original, 2))
    assert not np.array_equal(first, gradient(trainer(mechanism), 1))  # all that is public is alike
    original.model.weights[0] = np.nextafter(original.model.weights[0], np.float32(9))
    assert (
        np.abs(first - gradient(original, 1)).max() > 0.01
    )  # noise that cancels would leave nothing


def test_a_sum_that_a_gpu_rounds_otherwise_gets_other_noise(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Two gradients with the same noise would tell what is between their sums."""
    private_trainer = trainer(
        GaussianMechanism(rate=0.5, clip=1.0, noise_multiplier=1.0, max_gradients=2)
    )
    first, clipped_sum = gradient(private_trainer, 1), private_trainer._sum_clipped_gradients

    def rounded(chosen: np.ndarray, seed: int) -> torch.Tensor:
        total = clipped_sum(chosen, seed)
        return torch.nextafter(total, total + 1)

    monkeypatch.setattr(private_trainer, "_sum_clipped_gradients", rounded)
    assert np.abs(first - gradient(private_trainer, 1)).max() > 0.01
    assert np.isnan(gradient(private_trainer, 2)).all()  # both have counted


def test_beyond_the_budget_there_is_no_gradient_but_a_repetition_is_free() -> None:
    private_trainer = trainer(
        GaussianMechanism(rate=0.2, clip=1.0, noise_multiplier=1.0, max_gradients=2)
    )
    known = [gradient(private_trainer, 1), gradient(private_trainer, 2)]
    assert np.isnan(gradient(private_trainer, 3)).all()
    np.testing.assert_array_equal(gradient(private_trainer, 2), known[1])
    again = trainer(private_trainer.mechanism)
    again.restore_state(private_trainer.export_state())
    assert np.isnan(gradient(again, 3)).all()  # a restart gives no new budget


@pytest.mark.parametrize("has_keys", [True, False], ids=["with keys", "without keys"])
def test_a_restarted_device_that_goes_back_a_round_repeats_it_for_free(has_keys):
    mechanism = GaussianMechanism(0.2, 1.0, 1.0, max_gradients=4, repeatable_gradients=2)
    private_trainer = trainer(mechanism)
    gradient(private_trainer, 1)
    earlier = private_trainer.export_state()
    known = {step: gradient(private_trainer, step) for step in (2, 3)}
    again = trainer(mechanism)
    again.restore_state(private_trainer.export_state()[: None if has_keys else 40])
    again.restore_state(earlier)
    np.testing.assert_array_equal(gradient(again, 2), known[2])
    assert np.isfinite(gradient(again, 3)).all() == has_keys
    assert np.isfinite(gradient(again, 4)).all() == has_keys
    assert np.isnan(gradient(again, 5)).all()
    assert again.is_out_of_budget


def test_an_invalid_noise_secret_is_refused() -> None:
    with pytest.raises(CheckpointError, match="without differential privacy"):
        trainer(ALL).restore_state(b"")


@pytest.mark.parametrize(
    ("module", "said"),
    [
        (nn.Sequential(nn.Linear(6, 3), nn.BatchNorm1d(3)), "too small for this model's BatchNorm"),
        (
            nn.Sequential(
                nn.Unflatten(1, (1, 6)), nn.BatchNorm1d(1), nn.Flatten(), nn.Linear(6, 3)
            ),
            "stores statistics of the data in 1.running_mean",
        ),
        (nn.Sequential(Average(6), nn.Linear(2, 3)), "stores statistics of the data in 0.average"),
    ],
)
def test_a_model_that_keeps_statistics_is_refused(module: nn.Module, said: str) -> None:
    with pytest.raises(ConfigError, match=said) as caught:
        trainer(ALL, module=module).check_gradient("pi-1")
    assert "GroupNorm" in str(caught.value.hint) and "batch_size" not in str(caught.value.hint)


def test_a_model_that_mixes_nothing_is_tried_and_left_as_it_was() -> None:
    private_trainer = trainer(
        ALL, module=nn.Sequential(nn.Linear(6, 4), nn.GroupNorm(2, 4), nn.Linear(4, 3))
    )
    before = private_trainer.model.weights.copy()
    private_trainer.check_gradient("pi-1")
    np.testing.assert_array_equal(before, private_trainer.model.weights)
    evaluated: Any = private_trainer.evaluate("loss")
    assert evaluated is None


def test_no_moments_of_a_device_s_data_are_sent(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("age,price\n30,1.5\n50,2.5\n")
    sets = [
        "task=regression",
        "data.dataset={csv: {target: price}}",
        f"data.root={tmp_path}",
        "data.partition={kind: own}",
        "data.standardize=none",
    ]
    public = require_facts(load_node_data(load_config(None, sets), "east-0"))
    private = require_facts(
        load_node_data(load_config(None, [*sets, "privacy={epsilon: 1, delta: 0.1}"]), "east-0")
    )
    assert public.targets is not None
    assert private.targets is private.inputs is None
