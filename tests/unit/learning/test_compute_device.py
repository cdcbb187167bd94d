"""Where torch computes: on copies elsewhere, the same gradients and figures come out.

No GPU is needed: the CPU stands for one here, with copies as on a GPU, and the meta device shows
that nothing is left on the host. That a GPU computes as it should, these tests do not show.
"""

from __future__ import annotations

from io import BytesIO
from typing import Any, NoReturn

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils import _pytree as pytree

from hierfl.algorithms import BUILT_IN_ALGORITHMS
from hierfl.algorithms.base import Algorithm, Settings, State, Step
from hierfl.algorithms.hier_signsgd import HierSignSGD
from hierfl.algorithms.sparseloco import SparseLoCo
from hierfl.checkpoint.state import read_checkpoint, serialize_checkpoint
from hierfl.checkpoint.stored_vector import InMemoryVector
from hierfl.clients.replica import ModelReplica
from hierfl.codecs import Sign
from hierfl.config import Config, load_config
from hierfl.datastats.facts import Facts, FeatureMoments
from hierfl.errors import ConfigError
from hierfl.learning.data.samples import TensorSamples
from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.models.weights_file import to_safetensors
from hierfl.learning.runtime.compute_device import (
    GpuVector,
    as_gpu_vector,
    move_batch,
    select_compute_device,
)
from hierfl.learning.training.evaluation import evaluate_model
from hierfl.learning.training.private_trainer import GaussianMechanism, PrivateTrainer
from hierfl.learning.training.tasks import BUILTIN_TASKS, Regression
from hierfl.learning.training.trainer import DeviceTrainer
from hierfl.numerics.accelerator import is_finite, to_host
from hierfl.protocol.messages import Base
from hierfl.protocol.vectors import vector_to_bytes

CPU = torch.device("cpu")


def module() -> nn.Module:
    torch.manual_seed(1)
    frozen = nn.Linear(6, 8).requires_grad_(False)
    frozen.weight[3], frozen.bias[3] = 0, 0  # so that some gradients are exactly 0
    layers = frozen, nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 3)
    return nn.Sequential(*layers).train()


def trainer(there: bool) -> DeviceTrainer:
    draw = torch.Generator().manual_seed(2)
    inputs = torch.randn(40, 6, generator=draw)
    samples = TensorSamples((inputs, (inputs[:, 0] > 0).long() + (inputs[:, 1] > 1).long()))
    model = FlatModel(module())
    if there:
        model.to(CPU)
    return DeviceTrainer(BUILTIN_TASKS["classification"](), model, samples, 8, samples)


def test_copies_give_the_same_bits() -> None:
    here, there = trainer(False), trainer(True)
    for step in range(5):
        losses = [
            device_trainer.compute_gradient(np.random.Generator(np.random.PCG64(step)))
            for device_trainer in (here, there)
        ]
        assert losses[0] == losses[1]
        gradients = [to_host(device_trainer.model.gradient) for device_trainer in (here, there)]
        assert gradients[0].tobytes() == gradients[1].tobytes()
        for device_trainer in (here, there):
            device_trainer.model.weights -= np.float32(0.1) * gradients[0]
            device_trainer.model.enter()
    assert here.model.buffers().tobytes() == there.model.buffers().tobytes()
    assert evaluate_model(here.task, here.model, here.samples) == evaluate_model(
        there.task, there.model, there.samples
    )
    there.model.set_buffers(there.model.buffers() + 1)
    here.model.set_buffers(here.model.buffers() + 1)
    there.model.weights += 1
    here.model.weights += 1
    there.model.enter()
    assert b"".join(to_safetensors(here.model.module)) == b"".join(
        to_safetensors(there.model.module)
    )
    assert here.model.fingerprint() == there.model.fingerprint()


OF_FLOATS = ("hier-sgd", "hier-qsgd", "hier-fedavg", "sparse-signsgd", "sparseloco")
"""Algorithms whose ballots are made of float32 values on the host."""


class Louder(HierSignSGD):
    """An algorithm of a user's, who works with NumPy's functions."""

    def ballot(self, state: State, gradient: np.ndarray, at: Step) -> bytes:
        return super().ballot(state, np.add(gradient, np.abs(gradient)), at)


@pytest.fixture
def copied(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The sizes of float32 vectors that are copied to the host; others are refused, as by a GPU."""
    sizes: list[int] = []
    to_host = GpuVector.to_host

    def counted(vector: GpuVector) -> np.ndarray:
        sizes.append(vector.numel())
        return to_host(vector)

    def refused(*_: object) -> NoReturn:
        raise TypeError("can't convert cuda:0 device type tensor to numpy")

    def mean(vector: GpuVector, axis: int | None = None) -> np.ndarray:
        """Round like NumPy: PyTorch's last bit depends on the CPU."""
        array = vector.as_subclass(torch.Tensor).numpy()
        return as_gpu_vector(torch.from_numpy(np.asarray(array.mean(axis))))

    monkeypatch.setattr(GpuVector, "mean", mean)
    monkeypatch.setattr(GpuVector, "to_host", counted)
    monkeypatch.setattr(GpuVector, "__array__", refused)
    monkeypatch.setattr(GpuVector, "numpy", refused)
    return sizes


@pytest.mark.some(4)
@pytest.mark.parametrize("kind", [*BUILT_IN_ALGORITHMS.values(), Louder])
def test_a_replica_votes_where_its_model_is_with_the_same_bits(
    kind: type[Algorithm], copied: list[int]
) -> None:
    """Also once it goes on from what either of the two has saved, and in the next round."""
    here, there = trainer(False), trainer(False)
    there.model.to(CPU)
    layout = here.model.layout
    algorithm = kind(layout, Settings())
    replicas = [
        ModelReplica(device_trainer, algorithm, Sign(layout)) for device_trainer in (here, there)
    ]
    buffers = vector_to_bytes(here.model.buffers())
    first = Base(0, model=vector_to_bytes(here.model.weights), buffers=buffers)
    following = Base(0, change=Sign(layout).encode(here.model.weights), buffers=buffers)
    for step in range(1, 9):
        at = Step(1, "east-0", 1 + step // 5, step % 5 + 1, np.float32(0.01))
        if at.step == 1:
            openings = [replica.compute_opening_contribution(at) for replica in replicas]
            assert openings[0] == openings[1]
            for device_trainer, replica in zip((here, there), replicas, strict=True):
                replica.apply_base(first if step == 1 else following, at)
                replica.base = InMemoryVector(device_trainer.model.weights.copy())
                replica.accept_opening_answer(openings[0], at)
        copied.clear()
        ballots = [replica.compute_ballot(at, is_last_step=True) for replica in replicas]
        if isinstance(algorithm, SparseLoCo):  # PyTorch's square roots are not exactly rounded
            values = [algorithm.codec.decode(ballot.ballot) for ballot in ballots]
            np.testing.assert_allclose(values[0], values[1], rtol=1e-5)
        else:
            assert ballots[0].ballot == ballots[1].ballot
        of_floats = kind is Louder or kind in map(BUILT_IN_ALGORITHMS.get, OF_FLOATS)
        assert (layout.d in copied) == of_floats
        saved = [replica.to_checkpoint("run", at, False) for replica in replicas]
        for key, array in saved[0].arrays.items():
            np.testing.assert_allclose(array, saved[1].arrays[key], rtol=1e-5, atol=1e-7)
        if step == 3:
            for replica, other in zip(replicas, reversed(saved), strict=True):
                replica.restore_checkpoint(
                    read_checkpoint(BytesIO(b"".join(serialize_checkpoint(other)))), at
                )
        for device_trainer in (here, there):
            device_trainer.model.weights -= np.float32(0.05)
    there.model.weights.fill(np.inf)
    assert replicas[1].compute_ballot(at, is_last_step=False).abstains


def test_noised_gradients_are_made_where_the_model_is(copied: list[int]) -> None:
    mechanism = GaussianMechanism(rate=0.5, clip=0.1, noise_multiplier=1.0, max_gradients=3)
    samples = trainer(False).samples
    task, models = BUILTIN_TASKS["classification"](), [FlatModel(nn.Linear(6, 3)) for _ in range(2)]
    models[1].weights[:] = models[0].weights
    models[1].to(CPU)
    models[1].enter()
    here, there = (PrivateTrainer(task, model, samples, mechanism) for model in models)
    there.restore_state(here.export_state())
    for step in range(4):
        for device_trainer in (here, there):
            device_trainer.compute_gradient(np.random.Generator(np.random.PCG64(step)))
        assert not copied
        np.testing.assert_array_equal(to_host(here.model.gradient), to_host(there.model.gradient))
        copied.clear()
    assert not is_finite(there.model.gradient)


def test_weights_on_the_host_are_not_changed_by_the_module() -> None:
    gpu_trainer = trainer(True)
    before = gpu_trainer.model.weights.copy()
    with torch.no_grad():
        for parameter in gpu_trainer.model.module.parameters():
            parameter.add_(1)
    assert gpu_trainer.model.weights.tobytes() == before.tobytes()
    gpu_trainer.model.enter()
    gpu_trainer.compute_gradient(np.random.Generator(np.random.PCG64(0)))
    views = gpu_trainer.model.layout.views(before)
    for name, parameter in gpu_trainer.model.module.named_parameters():
        if parameter.requires_grad:
            assert (parameter.detach().numpy() == views[name]).all()


META = torch.device("meta")
VALUES = torch.zeros(5, 2)
BATCHES = {
    "classification": ((torch.zeros(5, 6), torch.zeros(5, dtype=torch.int64)), nn.Linear(6, 3)),
    "regression": ((torch.zeros(5, 6), VALUES), nn.Linear(6, 2)),
    "reconstruction": ((torch.zeros(5, 6),), nn.Linear(6, 6)),
    "segmentation": (
        (torch.zeros(5, 2, 4, 4), torch.zeros(5, 4, 4, dtype=torch.int64)),
        nn.Conv2d(2, 3, 1),
    ),
    "next-token": (torch.zeros(5, 7, dtype=torch.int64), nn.Embedding(9, 9)),
}


@pytest.mark.parametrize("name", BATCHES)
def test_built_in_losses_leave_nothing_on_the_host(name: str) -> None:
    batch, model = BATCHES[name]
    task = BUILTIN_TASKS[name]()
    task.config = load_config(None)
    task.facts = Facts(5, targets=FeatureMoments(5, (1.0, 2.0), (3.0, 4.0)))
    loss = task.loss(model.to(META), move_batch(batch, META))
    loss.backward()  # type: ignore[no-untyped-call]
    assert loss.device == META


class Apple(torch.Tensor):
    """As a tensor on `mps`: it has no float64, and says so as torch does."""

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, given: Any = (), named: Any = None
    ) -> Any:
        if function == torch.Tensor.device.__get__:
            return torch.device("mps")
        found = super().__torch_function__(  # type: ignore[no-untyped-call]
            function, types, given, named or {}
        )
        if function is torch.Tensor.cpu:
            return found.as_subclass(torch.Tensor)
        if isinstance(found, cls) and found.dtype == torch.float64:
            raise TypeError("Cannot convert a MPS Tensor to float64 dtype")
        return found


@pytest.mark.parametrize("name", BATCHES)
def test_metrics_work_on_a_gpu_without_float64(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        Regression, "_get_target_scale", lambda self, device: (torch.ones(()), torch.ones(()))
    )
    task: Any = BUILTIN_TASKS[name]()
    batch, _ = BATCHES[name]
    torch.manual_seed(0)
    models: dict[str, nn.Module] = {
        "classification": nn.Linear(6, 3),
        "regression": nn.Linear(6, 2),
        "reconstruction": nn.Linear(6, 6),
        "segmentation": nn.Conv2d(2, 3, 1),
        "next-token": nn.Embedding(9, 9),
    }
    there = pytree.tree_map(lambda tensor: tensor.as_subclass(Apple), batch)
    with pytest.raises(TypeError, match="float64"):
        pytree.tree_leaves(there)[0].double()
    ours, theirs = (task.metrics(models[name], inputs) for inputs in (there, batch))
    for key, value in theirs.items():
        assert torch.equal(torch.as_tensor(ours[key]).cpu(), torch.as_tensor(value)), key


def config(device: str) -> Config:
    return load_config(None, [f"device={device}"])


def test_compute_device_is_selected_per_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 0)
    assert (
        select_compute_device(config("cpu"), "east-0")
        == select_compute_device(config("auto"), "cloud")
        == CPU
    )
    chosen = config("{east-0: 'cuda:1', cloud: auto}")
    assert select_compute_device(chosen, "east-1") == CPU
    assert [chosen.processor_of(name) for name in ("east-0", "east-1")] == ["cuda:1", "cpu"]


def test_a_gpu_that_is_not_there_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr("hierfl.learning.runtime.compute_device.find_gpu_problem", lambda _: "")
    assert select_compute_device(config("auto"), "east-0") == torch.device("cuda")
    assert select_compute_device(config("cuda"), "east-0") == torch.device("cuda")
    with pytest.raises(ConfigError, match="east-0 cannot use cuda:1: this machine has 1"):
        select_compute_device(config("cuda:1"), "east-0")
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 0)
    with pytest.raises(ConfigError, match="no GPU that torch"):
        select_compute_device(config("cuda"), "east-0")


def test_mps_that_is_not_there_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: False)
    with pytest.raises(ConfigError, match="east-0 cannot use mps: torch"):
        select_compute_device(config("mps"), "east-0")
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: True)
    assert select_compute_device(config("mps"), "east-0") == torch.device("mps")


@pytest.mark.parametrize("wrong", ["gpu", "cuda:x", "3", "{east-0: gpu}", "{nobody: cpu}", "[cpu]"])
def test_invalid_compute_device_is_refused(wrong: str) -> None:
    with pytest.raises(ConfigError, match="device"):
        config(wrong)
