"""The built-in tasks: their figures are those that scikit-learn and torch find; own ones work."""

from __future__ import annotations

import math
import sys
from collections import UserDict
from collections.abc import Iterator
from pathlib import Path
from types import MappingProxyType, SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import hierfl
from hierfl.config import load_config
from hierfl.datastats.facts import Facts, FeatureMoments
from hierfl.errors import ConfigError, HierflError
from hierfl.learning.data.samples import TensorSamples, as_samples
from hierfl.learning.data.statistics import compute_data_facts, make_class_mapper
from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.runtime.user_code import UserCodeError, hide_repeated_loading_reports
from hierfl.learning.training.evaluation import compute_metric_sums, evaluate_model
from hierfl.learning.training.node_data import load_all_node_data, load_node_data, require_facts
from hierfl.learning.training.setup import make_trainer
from hierfl.learning.training.tasks import BUILTIN_TASKS, make_task
from hierfl.learning.training.trainer import DeviceTrainer

EDGES = "edges=[{name: e, devices: [d]}]"


def task_of(name: str, facts: Facts, *sets: str) -> hierfl.Task:
    task = make_task(load_config(None, [f"task={name}", *sets]))
    task.facts = facts
    return task


class Fixed(nn.Module):
    """Says what its inputs say, in a shape that the task wants."""

    def __init__(self) -> None:
        super().__init__()
        self.scale = nn.Parameter(torch.ones(1))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return inputs * self.scale


def figures(name: str, facts: Facts, batch: object, *sets: str) -> dict[str, float]:
    task = task_of(name, facts, *sets)
    return evaluate_model(task, FlatModel(Fixed()), TensorSamples(batch), 7)


RNG = np.random.default_rng(5)


def test_classification_is_cross_entropy_and_accuracy() -> None:
    outputs, labels = RNG.normal(size=(50, 4)), RNG.integers(0, 4, 50)
    found = figures("classification", Facts(50, labels=(0, 1, 2, 3)), (outputs, labels))
    logits = torch.tensor(outputs, dtype=torch.float32)
    expected = nn.functional.cross_entropy(logits, torch.tensor(labels)).item()
    assert list(found) == ["loss", "accuracy"]
    assert found["loss"] == pytest.approx(expected, rel=1e-6)
    assert found["accuracy"] == (outputs.argmax(1) == labels).mean()


@pytest.mark.parametrize("shape", [(), (3,)])
def test_regression_is_mse_mae_and_r2_in_the_values_own_unit(shape: tuple[int, ...]) -> None:
    metrics = pytest.importorskip("sklearn.metrics")
    wanted = (300 + 50 * RNG.normal(size=(60, *shape))).astype(np.float32)
    said = wanted + 10 * RNG.normal(size=wanted.shape).astype(np.float32)
    moments = FeatureMoments.of(wanted.reshape(60, -1).astype(np.float64))
    scaled = (said.reshape(60, -1) - np.array(moments.mean)) / moments.deviation()
    facts = Facts(60, (1,), "float32", target_shape=shape, targets=moments)
    found = figures("regression", facts, (scaled, wanted))
    assert found["mse"] == pytest.approx(metrics.mean_squared_error(wanted, said), rel=1e-4)
    assert found["mae"] == pytest.approx(metrics.mean_absolute_error(wanted, said), rel=1e-4)
    assert found["r2"] == pytest.approx(metrics.r2_score(wanted, said), abs=1e-4)
    assert found["loss"] == pytest.approx(
        float(np.square((said - wanted).reshape(60, -1) / moments.deviation()).mean()), rel=1e-3
    )


def test_values_that_must_not_be_standardised_are_learnt_as_they_are() -> None:
    values = np.array([[1.0], [3.0]])
    facts = Facts(2, (1,), "float32", target_shape=(1,), targets=FeatureMoments.of(values))
    found = figures("regression", facts, (values, values), "data.standardize=none")
    assert found["mse"] == found["loss"] == 0


def test_reconstruction_is_the_squared_error_of_each_sample() -> None:
    inputs = torch.tensor(RNG.normal(size=(20, 5)), dtype=torch.float32)
    task = task_of("reconstruction", Facts(20, (5,), "float32"))
    model = FlatModel(Fixed())
    model.weights[:] = 1.5
    found = evaluate_model(task, model, TensorSamples(inputs))
    assert found["mse"] == found["loss"] == pytest.approx(float((0.5 * inputs).square().mean()))
    sample_errors = task.scores(model.module, inputs)["mse"]
    assert torch.allclose(sample_errors, (0.5 * inputs).square().mean(1))


def test_segmentation_is_mean_iou() -> None:
    metrics = pytest.importorskip("sklearn.metrics")
    wanted = RNG.integers(0, 3, (10, 4, 6))
    said = np.where(RNG.random(wanted.shape) < 0.7, wanted, RNG.integers(0, 3, wanted.shape))
    outputs = np.moveaxis(np.eye(4)[said], -1, 1)  # the fourth class is nowhere
    found = figures("segmentation", Facts(10, labels=(0, 1, 2, 3)), (outputs, wanted))
    expected = metrics.jaccard_score(wanted.ravel(), said.ravel(), average="macro")
    assert found["mean_iou"] == pytest.approx(expected, abs=1e-9)
    assert found["accuracy"] == pytest.approx((wanted == said).mean())


def test_segmentation_ignores_pixels_without_a_class() -> None:
    wanted, said = RNG.integers(0, 3, (2, 10, 4, 6))
    void = RNG.random(wanted.shape) < 0.3
    void[0] = True
    outputs = np.moveaxis(np.eye(3)[said], -1, 1)
    names = hierfl.Data((torch.zeros(10, 1), np.where(void, -100, wanted)), labels=["c", "a", "b"])
    samples = as_samples(names.train)
    facts = compute_data_facts(names, samples, "classes", moments=False)
    assert facts.labels == ("a", "b", "c")
    number = make_class_mapper(["a", "b", "c"], facts.labels)
    _, targets = samples.get_batch(slice(None))
    found = figures("segmentation", facts, (outputs, number(targets)))
    assert found["accuracy"] == pytest.approx((wanted == said)[~void].mean())
    loss = nn.functional.cross_entropy(torch.from_numpy(outputs), targets).item()
    assert found["loss"] == pytest.approx(loss)


def test_segmentation_scores_are_shares_of_classes() -> None:
    task = BUILTIN_TASKS["segmentation"]()
    task.facts = Facts(2, labels=("road", "sky"))
    said = np.array([[[0, 0], [0, 1]], [[1, 1], [1, 1]]])
    outputs = torch.from_numpy(np.moveaxis(np.eye(2)[said], -1, 1))
    scores = task.scores(nn.Identity(), outputs)
    assert {name: of.tolist() for name, of in scores.items()} == {
        "share_road": [0.75, 0.0],
        "share_sky": [0.25, 1.0],
    }


def test_next_token_is_perplexity() -> None:
    class Uniform(Fixed):
        def forward(self, inputs: torch.Tensor) -> torch.Tensor:
            return torch.zeros(*inputs.shape, 8) * self.scale

    tokens = torch.randint(0, 8, (20, 6), generator=torch.Generator().manual_seed(0))
    task = task_of("next-token", Facts(20, (6,), "int64", highest=7))
    found = evaluate_model(task, FlatModel(Uniform()), TensorSamples(tokens))
    assert found["perplexity"] == pytest.approx(8, rel=1e-5)
    assert found["accuracy"] == pytest.approx(float((tokens[:, 1:] == 0).float().mean()))


@pytest.mark.parametrize("name", sorted(BUILTIN_TASKS))
def test_sums_of_parts_are_sums_of_the_whole(name: str) -> None:
    facts = {
        "classification": (Facts(9, labels=(0, 1, 2)), (torch.randn(9, 3), torch.arange(9) % 3)),
        "regression": (Facts(9, target_shape=()), (torch.randn(9, 1), torch.randn(9))),
        "reconstruction": (Facts(9), torch.randn(9, 4)),
        "segmentation": (
            Facts(9, labels=(0, 1)),
            (torch.randn(9, 2, 3, 3), torch.randint(0, 2, (9, 3, 3))),
        ),
        "next-token": (Facts(9), None),
    }[name]
    if facts[1] is None:
        pytest.skip("its model maps tokens")
    task, model = task_of(name, facts[0]), FlatModel(Fixed())
    whole = TensorSamples(facts[1])
    parts = [
        compute_metric_sums(task, model, whole.take_subset(torch.arange(i, 9, 2))) for i in range(2)
    ]
    added = {key: parts[0][key] + parts[1][key] for key in parts[0]}
    assert task.compute(added) == pytest.approx(
        task.compute(compute_metric_sums(task, model, whole, 9)), rel=1e-6
    )


def test_there_is_no_such_task() -> None:
    with pytest.raises(ConfigError, match="no task 'clasification'") as caught:
        make_task(load_config(None, ["task=clasification"]))
    assert caught.value.hint == "did you mean classification?"


OWN = '''
import collections
import torch
from torch import nn
import hierfl

class Energy(hierfl.Task):
    def load(self, node):
        self.node = node
        table = torch.arange(250.0).reshape(10, 25) / 250
        return hierfl.Data(train=torch.utils.data.TensorDataset(table[:, :24], table[:, 24:]))

    def build(self, facts):
        return nn.Sequential(nn.Linear(24, 64), nn.ReLU(), nn.Linear(64, 1))

    def loss(self, model, batch):
        inputs, targets = batch
        return nn.functional.huber_loss(model(inputs), targets)

    def metrics(self, model, batch):
        inputs, targets = batch
        return {"examples": len(inputs), "absolute_error": (model(inputs) - targets).abs().sum()}

class Trees(Energy):
    """A batch may be any tree of tensors."""
    def load(self, node):
        class Items(torch.utils.data.Dataset):
            def __len__(self): return 10
            def __getitem__(self, i):
                return {"x": torch.full((24,), float(i)), "y": (torch.ones(1), i)}
        return hierfl.Data(train=Items(), test=Items())
    def loss(self, model, batch):
        assert batch["y"][1].dtype == torch.int64
        return (model(batch["x"]) - batch["y"][0]).square().mean()
    def metrics(self, model, batch):
        return {"examples": len(batch["x"])}

class Several(Energy):
    """A sample has several inputs."""
    def load(self, node):
        halves = torch.arange(480.0).reshape(2, 20, 12).unbind()
        return hierfl.Data((halves, torch.ones(20, 1)))
    def loss(self, model, batch):
        return super().loss(model, (torch.cat(list(batch[0]), 1), batch[1]))
    def metrics(self, model, batch):
        return {"examples": len(batch[1])}

class Named(Energy):
    def load(self, node):
        pair = collections.namedtuple("Pair", "inputs targets")
        return hierfl.Data(pair(*super().load(node).train.tensors))
    def loss(self, model, batch):
        return super().loss(model, (batch.inputs, batch.targets))

class Tokens(hierfl.NextToken):
    def load(self, node):
        class Items(torch.utils.data.Dataset):
            def __len__(self): return 300
            def __getitem__(self, i): return torch.tensor([0, i, 1])
        return hierfl.Data(Items())

class Random(Energy):
    def loss(self, model, batch):
        noise = torch.rand(1)
        return super().loss(model, batch) + noise[0] * model[0].weight.sum()

class Loss(hierfl.Classification):
    """A part alone: the data set and the model are those that the topology names."""
    def loss(self, model, batch):
        inputs, labels = batch
        return nn.functional.cross_entropy(model(inputs), labels, label_smoothing=0.1)

class Fails(Energy):
    def loss(self, model, batch):
        inputs, targets = batch
        return nn.functional.huber_loss(model(inputs), targets[:, :, None].nothing)

class FailsLater(Energy):
    calls = 0
    def loss(self, model, batch):
        FailsLater.calls += 1
        if FailsLater.calls > 1:
            raise KeyError("later")
        return super().loss(model, batch)

class NotScalar(Energy):
    def loss(self, model, batch):
        return model(batch[0])[:, 0]

class Detached(Energy):
    def loss(self, model, batch):
        return torch.tensor(3.0)

class NoModel(Energy):
    def build(self, facts):
        return 3

class NoLoss(Energy):
    loss = hierfl.Task.loss

class NoData(Energy):
    def load(self, node):
        return [1, 2]

class NoExamples(Energy):
    def metrics(self, model, batch):
        return {"error": 3}

number = 3
'''


@pytest.fixture(autouse=True)
def own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    (tmp_path / "own_task.py").write_text(OWN)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    sys.modules.pop("own_task", None)


def trainer_of(name: str, *sets: str) -> DeviceTrainer:
    config = load_config(None, [f"task=own_task:{name}", "data.partition.kind=own", EDGES, *sets])
    loaded = load_node_data(config, "d")
    return make_trainer(config, "d", loaded, require_facts(loaded))


def test_an_own_task_trains_on_all_that_it_loads() -> None:
    trainer = trainer_of("Energy", "data.root=/data/{edge}/{name}")
    assert trainer.examples == 10
    node = vars(trainer.task)["node"]
    assert (node.name, node.edge, node.role) == ("d", "e", "device")
    assert node.root == Path("/data/e/d")
    before = evaluate_model(trainer.task, trainer.model, trainer.samples)
    assert list(before) == ["absolute_error", "loss"]
    for step in range(200):
        trainer.compute_gradient(np.random.default_rng(step))
        trainer.model.weights -= np.float32(0.001) * np.sign(trainer.model.gradient)
    after = evaluate_model(trainer.task, trainer.model, trainer.samples)
    assert after["absolute_error"] < before["absolute_error"] / 3


@pytest.mark.parametrize("name", ["Trees", "Several", "Named"])
def test_a_batch_is_any_tree(name: str) -> None:
    trainer = trainer_of(name, "data.validation=0.2")
    assert math.isfinite(trainer.compute_gradient(np.random.default_rng(0)))
    assert trainer.test is not None
    assert "loss" in evaluate_model(trainer.task, trainer.model, trainer.test)


def test_the_highest_token_may_be_in_any_sample() -> None:
    assert trainer_of("Tokens", "model=transformer").task.facts.highest == 299


@pytest.mark.medium
def test_random_draws_of_a_loss_are_keyed() -> None:
    trainer = trainer_of("Random")
    losses = []
    for key in (1, 2, 1):
        torch.rand(key)
        state = torch.get_rng_state()
        losses.append(trainer.compute_gradient(np.random.default_rng(key)))
        assert torch.equal(torch.get_rng_state(), state)
    assert losses[0] == losses[2] != losses[1]


def test_any_mapping_is_a_batch() -> None:
    """As a tokenizer's result, which is a UserDict: of all samples, of one, or in a tuple."""
    whole: Any = UserDict(ids=torch.arange(8).view(4, 2), labels=[0, 1, 0, 1])

    class Each(torch.utils.data.Dataset[Any]):
        def __len__(self) -> int:
            return 4

        def __getitem__(self, index: int) -> Any:
            return UserDict(ids=whole["ids"][index], labels=whole["labels"][index])

    for data in (whole, MappingProxyType(dict(whole)), Each()):
        batch = as_samples(data).get_batch(torch.tensor([1, 3]))
        assert type(batch) is dict
        assert {key: value.tolist() for key, value in batch.items()} == {
            "ids": [[2, 3], [6, 7]],
            "labels": [1, 1],
        }
    assert as_samples([[1, 2.5], [3, 4]]).get_batch(slice(0, 1)).tolist() == [[1, 2.5]]
    inputs, targets = as_samples((whole, [0.5, 1, 2, 3])).get_batch(slice(0, 2))
    assert inputs["labels"].tolist() == [0, 1] and targets.tolist() == [0.5, 1]


def test_masked_values_are_missing() -> None:
    """The arrays of netCDF files are masked; where they are, they have values such as 1e36."""
    table = np.ma.masked_array([[1, 2], [3, 4]], [[False, True], [False, False]])
    inputs = as_samples(table).get_batch(slice(None))
    assert inputs[0, 1].isnan() and inputs[1].tolist() == [3, 4]
    assert as_samples(table[1:]).get_batch(slice(None)).tolist() == [[3, 4]]


def test_transformers_reports_a_model_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """With a stand-in for its `utils.logging`."""
    told: list[int] = []

    class Logging:
        level, bars = 30, True

        def get_verbosity(self) -> int:
            return self.level

        def set_verbosity(self, level: int) -> None:
            self.level = level

        def set_verbosity_error(self) -> None:
            self.level = 40

        def is_progress_bar_enabled(self) -> bool:
            return self.bars

        def enable_progress_bar(self) -> None:
            self.bars = True

        def disable_progress_bar(self) -> None:
            self.bars = False

    logging = Logging()
    for what in ("one", "one", "other", "one"):
        with hide_repeated_loading_reports(what):
            library = SimpleNamespace(utils=SimpleNamespace(logging=logging))
            monkeypatch.setitem(sys.modules, "transformers", library)  # as `build` imports it
            told.append(logging.level * logging.bars)
    assert told == [30, 0, 30, 0]
    assert (logging.level, logging.bars) == (30, True)


def test_a_task_may_define_only_its_loss() -> None:
    config = load_config(None, ["task=own_task:Loss", "data.dataset=digits", "model=linear"])
    loaded = load_node_data(config)
    trainer = make_trainer(config, "east-0", loaded, require_facts(loaded))
    assert trainer.model.layout.d == 650
    assert require_facts(loaded).classes == 10
    trainer.compute_gradient(np.random.default_rng(0))


@pytest.mark.parametrize(
    ("name", "said"),
    [
        ("Fails", "a batch of 10 samples fails: AttributeError"),
        ("NoLoss", "a batch of 10 samples fails: NoLoss defines no loss"),
        ("NotScalar", r"one number for the batch, not a tensor of shape \(10,\)"),
        ("Detached", "does not depend on the model's parameters"),
        ("NoModel", "must return a torch.nn.Module, not a int"),
        ("NoData", "must return hierfl.Data, not list"),
        ("number", "is a int, not a hierfl.Task"),
        ("absent", "has no attribute 'absent'"),
    ],
)
def test_mistakes_are_one_screen(name: str, said: str) -> None:
    with pytest.raises(HierflError, match=said) as caught:
        trainer_of(name)
    if name == "Fails":
        assert 'own_task.py", line 76, in loss\n' in str(caught.value)
        assert "targets[:, :, None].nothing" in str(caught.value)


def test_a_mistake_that_shows_while_training_names_file_and_line() -> None:
    trainer = trainer_of("FailsLater")
    with pytest.raises(UserCodeError, match="KeyError: 'later'") as caught:
        trainer.compute_gradient(np.random.default_rng(0))
    assert "own_task.py" in str(caught.value) and 'raise KeyError("later")' in str(caught.value)


def test_metrics_say_of_how_many_examples_they_are() -> None:
    trainer = trainer_of("NoExamples")
    with pytest.raises(ConfigError, match="'examples'"):
        evaluate_model(trainer.task, trainer.model, trainer.samples)


def test_balanced_classes_weigh_the_same(tmp_path):
    """The counts of two devices, who name their classes differently, are added up."""
    for name, rows in (("a", "1,good\n" * 8 + "5,bad\n" * 2), ("b", "1,good\n" * 9 + "5,odd\n")):
        (tmp_path / name).mkdir()
        (tmp_path / name / "1.csv").write_text(f"x,state\n{rows}")
    sets = [
        f"data.root={tmp_path}/{{name}}",
        "data.dataset={csv: {target: state}}",
        "data.partition={kind: own}",
        "edges=[{name: e, devices: [a, b]}]",
        "model=linear",
        "loss.balance=true",
    ]
    config = load_config(None, sets)
    held, facts = load_all_node_data(config)
    assert (facts.labels, facts.counts) == (("bad", "good", "odd"), (2, 17, 1))
    assert Facts.from_bytes(facts.to_bytes()) == facts
    task = held["a"].task
    task.facts = facts
    outputs, labels = torch.eye(3), torch.arange(3)
    sample_losses = torch.nn.functional.cross_entropy(outputs, labels, reduction="none")
    weights = torch.tensor([1 / 2, 1 / 17, 1.0])
    found = task.loss(torch.nn.Identity(), (outputs, labels))
    assert torch.isclose(found, (sample_losses * weights).mean() * 20 / 3)
    for wrong in ("task=regression", "task=reconstruction"):
        with pytest.raises(ConfigError, match=r"loss\.balance"):
            load_config(None, ["loss.balance=true", wrong])
