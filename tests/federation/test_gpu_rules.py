"""Each algorithm and each task runs under a GPU's rules, and computes what it does on the CPU."""

from __future__ import annotations

import logging

import pytest
from safetensors.torch import load_file
from torch.testing import assert_close

from hierfl.algorithms import BUILT_IN_ALGORITHMS
from hierfl.errors import HierflError
from hierfl.learning.training.tasks import BUILTIN_TASKS
from hierfl.process import log_throttle
from tests.federation import gpu_tasks, memory_runs
from tests.support.machines.imitated_gpu import imitate_gpus

MODULE = gpu_tasks.__name__
SHORT = (
    "algorithm.rounds=2",
    "algorithm.edge_steps=2",
    "algorithm.batch_size=8",
    "edges=[{name: east, devices: 2}]",
    f"data.dataset={MODULE}:load_classification",
)
MODELS = {
    "segmentation": f"{MODULE}:build_segmenter",
    "next-token": "transformer",
    "reconstruction": "autoencoder",
}
FEATURES = {
    "plain": (),
    "one device on the CPU": ("device={cloud: mps, east-1: mps}",),
    "adapt": ("adapt={steps: 2}", "evaluate.metric=loss"),
    "personal": ("personal=['3.*']", "evaluate.metric=loss"),
}


def compare_with_cpu(folder, *settings):
    """Run a topology on the CPU and on an imitated GPU; the settings may name its nodes there."""
    here = memory_runs.run(folder / "cpu", *SHORT, *settings, "device=cpu")
    with imitate_gpus():
        there = memory_runs.run(folder / "gpu", *SHORT, "device=mps", *settings)
    assert there.summary["loss"] == pytest.approx(here.summary["loss"], rel=1e-4)
    weights = [load_file(folder / name / "model.safetensors") for name in ("gpu", "cpu")]
    assert_close(*weights, rtol=1e-4, atol=1e-5)
    assert there.summary.get("warnings") == here.summary.get("warnings")


@pytest.mark.medium
@pytest.mark.parametrize("name", BUILT_IN_ALGORITHMS)
def test_each_algorithm(name, tmp_path):
    compare_with_cpu(tmp_path, f"algorithm.name={name}")


@pytest.mark.medium
@pytest.mark.parametrize("name", BUILTIN_TASKS)
def test_each_task(name, tmp_path):
    data = f"data.dataset={MODULE}:load_{name.replace('-', '_')}"
    compare_with_cpu(tmp_path, f"task={name}", data, f"model={MODELS.get(name, 'mlp')}")


@pytest.mark.medium
def test_differential_privacy(tmp_path):
    with imitate_gpus():
        privacy = "privacy={epsilon: 8, delta: 1.0e-5}"
        result = memory_runs.run(tmp_path, *SHORT, "device=mps", privacy)
    assert result.summary["loss"] > 0


@pytest.mark.some(1)
@pytest.mark.parametrize("feature", FEATURES)
def test_what_a_task_holds_goes_with_its_model(feature, tmp_path, caplog):
    caplog.set_level(logging.INFO)
    log_throttle.WARNED_IN_PROCESS.clear()
    compare_with_cpu(tmp_path, f"task={MODULE}:Distillation", *FEATURES[feature])
    assert "a trial of the saved model failed" not in caplog.text


@pytest.mark.medium
@pytest.mark.parametrize("feature", FEATURES)
@pytest.mark.parametrize("task", ["HostWeights", "HostLoss"])
def test_a_task_that_needs_its_tensors_on_the_cpu_keeps_them(task, feature, tmp_path):
    compare_with_cpu(tmp_path, f"task={MODULE}:{task}", *FEATURES[feature])


@pytest.mark.medium
@pytest.mark.parametrize("feature", FEATURES)
def test_a_loader_finds_the_tensors_of_its_task_on_the_cpu(feature, tmp_path):
    compare_with_cpu(tmp_path, f"task={MODULE}:Centering", *FEATURES[feature])


@pytest.mark.medium
@pytest.mark.parametrize("task", ["LateCounter", "EarlyCounter", "OwnGpu"])
def test_compute_may_use_and_reset_what_metrics_has_collected(task, tmp_path):
    with imitate_gpus():
        result = memory_runs.run(tmp_path, *SHORT, "device=mps", f"task={MODULE}:{task}")
    assert result.summary["counted"] == len(gpu_tasks.load_classification()[1][1])


@pytest.mark.medium
def test_the_error_for_a_tensor_that_has_stayed_on_the_cpu_says_how_to_move_it(tmp_path):
    with imitate_gpus(), pytest.raises(HierflError) as caught:
        memory_runs.run(tmp_path, *SHORT, "device=mps", f"task={MODULE}:LazyWeights")
    assert ".to(inputs.device)" in caught.value.hint


@pytest.mark.medium
def test_what_a_batch_holds_goes_with_the_model(tmp_path):
    compare_with_cpu(tmp_path, f"task={MODULE}:Sequences")
