"""What PyTorch users have, returned by a loader, is learnt like the same samples as tensors."""

from __future__ import annotations

import sys
import textwrap
from functools import partial

import numpy as np
import pytest
import torch
import yaml
from torch.utils import data as torch_data

import hierfl
from hierfl.config import load_config
from hierfl.errors import ConfigError, DataError
from hierfl.learning.data.loader_results import convert_loader_results
from hierfl.learning.data.samples import as_samples
from hierfl.learning.data.types import Data
from hierfl.learning.training.node_data import load_node_data
from tests.support.nodes.harness import hierfl as run_command
from tests.support.suite.expected_warnings import (
    NO_BETTER_THAN_BASELINE,
    UNUSED_LOADER_SETTING,
    allow_warnings,
)

X = torch.rand(40, 3, generator=torch.Generator().manual_seed(0))
Y = torch.arange(40) % 4
PAIRS = [(x, int(y)) for x, y in zip(X, Y, strict=True)]


class Mappings(torch_data.Dataset):
    def __init__(self, input_key="image", target_key="label", **more):
        self.keys = (input_key, target_key)
        self.more = more
        self.reads = 0

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        self.reads += 1
        return {**self.more, **dict(zip(self.keys, PAIRS[index], strict=True))}


def convert(split, **options):
    data = convert_loader_results(Data(split, **options), "pair", 8)
    return as_samples(data.train), data.remarks


def load(dataset, **options):
    return torch_data.DataLoader(dataset, **{"batch_size": 8, **options})


@pytest.mark.parametrize(
    "split",
    [
        PAIRS,
        [[x.tolist(), y] for x, y in PAIRS],
        [[x.numpy(), y] for x, y in PAIRS],
        [{"pixels": x.tolist(), "label": y} for x, y in PAIRS],
        Mappings(),
        Mappings("img", "digit"),
        {"label": Y, "x": X},
        load(PAIRS, shuffle=True),
        load(Mappings(), shuffle=True),
        load(torch_data.TensorDataset(X, Y)),
        load(Mappings(), collate_fn=partial(torch_data.default_collate)),
    ],
)
def test_each_form_gives_the_same_batch(split):
    samples, remarks = convert(split)
    inputs, targets = samples.get_batch(slice(0, 40))
    assert torch.equal(inputs, X) and torch.equal(targets, Y) and not remarks


def test_a_random_sampler_can_draw_all_samples():
    sampler = torch_data.RandomSampler(PAIRS, replacement=True, num_samples=5)
    samples, (remark,) = convert(load(PAIRS, sampler=sampler))
    assert torch.equal(samples.get_batch(slice(0, 40))[0], X) and "num_samples" in str(remark)


@pytest.mark.parametrize(
    "options",
    [
        {"sampler": torch_data.SubsetRandomSampler([30, 3, 7])},
        {"sampler": [30, 3, 7, 3]},
        {"sampler": np.array([3, 7, -10]), "drop_last": True},
        {"sampler": torch_data.WeightedRandomSampler([i in (3, 7, 30) for i in range(40)], 2)},
        {"batch_sampler": [[7], [30, 3]], "batch_size": 1},
    ],
)
@pytest.mark.parametrize("dataset", [Mappings(), torch_data.TensorDataset(X, Y)])
def test_a_sampler_selects_a_subset(dataset, options):
    samples, _ = convert(load(dataset, **options))
    assert torch.equal(samples.get_batch(slice(None))[0], X[[3, 7, 30]])
    assert torch.equal(samples.take_subset(torch.tensor([2])).get_batch(slice(None))[0], X[[30]])


def test_what_is_not_used_is_said():
    sampler = torch_data.WeightedRandomSampler([1.0] * 40, 40)
    loader = load(Mappings(id="a"), batch_size=5, sampler=sampler, drop_last=True, num_workers=1)
    settings, harmless, entries = map(str, convert(loader)[1])
    for part in ("training DataLoader", "batch_size=5", "weights", "drop_last"):
        assert part in settings
    assert harmless.endswith("DataLoader: num_workers. This does not change the result")
    assert entries == "of each sample, 'image' and 'label' are used, but not 'id'"


def test_samples_are_read_when_they_are_needed():
    dataset = Mappings()
    samples, _ = convert(load(dataset))
    samples.get_batch(torch.tensor([5, 6]))
    assert dataset.reads == 3


def test_other_keys_can_be_named():
    dataset = Mappings("img", "fine_label", coarse_label=0)
    with pytest.raises(DataError, match="it is not known which are the input and the target"):
        convert(dataset)
    samples, _ = convert(dataset, keys=("img", "fine_label"))
    assert torch.equal(samples.get_batch(slice(None))[1], Y)


def test_a_task_of_ones_own_gets_the_mapping():
    samples = as_samples(convert_loader_results(Data(load(Mappings())), "unchanged").train)
    assert samples.get_batch(slice(0, 2)).keys() == {"image", "label"}


@pytest.mark.parametrize(
    ("loader", "message"),
    [
        (load(PAIRS, batch_size=None), "has batches instead of samples"),
        (load(PAIRS, sampler=[40]), "has the index 40, but there are 40 samples"),
        (load(torch_data.ChainDataset([])), "is an IterableDataset"),
        (
            load(PAIRS, collate_fn=lambda items: (X[: len(items)].T, Y)),
            "collate_fn makes the shape",
        ),
    ],
)
def test_loaders_that_cannot_be_used(loader, message):
    with pytest.raises(DataError, match=message):
        convert(loader)[0].get_batch(slice(0, 2))


APP = """
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, SubsetRandomSampler

X = torch.randn(120, 1, 2, 2, generator=torch.Generator().manual_seed(1))
Y = (X.sum((1, 2, 3)) > 0).long()


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 2)

    def forward(self, x):
        return self.layer(x.flatten(1))


class Pictures(Dataset):
    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        return {"img": X[index], "label": int(Y[index])}


def load_data(partition_id: int, num_partitions: int, batch_size: int, held=10, root=None):
    own = range(partition_id, len(X), num_partitions)
    samplers = (SubsetRandomSampler(own[held:]), own[:held])
    return [DataLoader(Pictures(), batch_size, sampler=sampler) for sampler in samplers]


def load_file(partition_id: int, num_partitions: int, batch_size: int, root):
    own = torch.load(root / "pictures.pt")[partition_id::num_partitions]
    return DataLoader(own[10:], batch_size), DataLoader(own[:10], batch_size)


def load_tensors(name):
    x, y = X["ab".index(name) :: 2], Y["ab".index(name) :: 2]
    return (x[10:], y[10:]), (x[:10], y[:10])


class Words(nn.Module):
    def __init__(self):
        super().__init__()
        self.bag = nn.EmbeddingBag(3, 2, padding_idx=0)

    def forward(self, tokens):
        return self.bag(tokens)


def pad(samples):
    tokens, labels = zip(*samples)
    return nn.utils.rnn.pad_sequence(tokens, batch_first=True), torch.tensor(labels)


def load_words(partition_id):
    lengths = range(1 + partition_id, 300 + partition_id)
    return DataLoader([(torch.full([n], 1 + n % 2), n % 2) for n in lengths], 8, collate_fn=pad)
"""


@pytest.fixture
def write_topology(tmp_path, monkeypatch):
    """Return a function that writes a topology beside the module `torch_app`."""
    (tmp_path / "torch_app.py").write_text(APP)
    monkeypatch.chdir(tmp_path)

    def write(dataset="torch_app:load_data", model="torch_app:Net", **data):
        topology = {
            "model": model,
            "data": {"dataset": dataset, "partition": {"kind": "own"}, **data},
            "algorithm": {"rounds": 4, "edge_steps": 10, "lr": 0.02, "batch_size": 8},
            "edges": [{"name": "east", "devices": ["a", "b"]}],
            "runtime": "memory",
        }
        (tmp_path / "t.yaml").write_text(yaml.dump(topology))
        return tmp_path / "t.yaml"

    yield write
    sys.modules.pop("torch_app", None)


def train(topology, out):
    return hierfl.run(load_config(topology), runtime="memory", out=out)


@pytest.mark.medium
@pytest.mark.parametrize("data", [{}, {"validation": 0.2}], ids=["test", "validation"])
@allow_warnings(UNUSED_LOADER_SETTING, NO_BETTER_THAN_BASELINE)
def test_an_apps_functions_train_the_model_of_the_same_tensors(write_topology, data):
    expected = train(write_topology("torch_app:load_tensors", **data), "tensors").summary
    summary = train(write_topology(**data), "loaders").summary
    assert (summary["model_sha256"], summary["accuracy"]) == (
        expected["model_sha256"],
        expected["accuracy"],
    )
    app = sys.modules["torch_app"]
    model = hierfl.load_model("loaders")
    classes = model.predict(app.X)
    if not data:
        assert summary["accuracy"] == pytest.approx((classes == app.Y.numpy())[:20].mean())
    for inputs in (app.Pictures(), load(app.Pictures()), [{"img": x} for x in app.X]):
        assert np.array_equal(model.predict(inputs), classes)


def test_a_collate_function_pads_each_batch(write_topology):
    run = train(write_topology("torch_app:load_words", "torch_app:Words", validation=0.2), "run")
    assert run.summary["accuracy"] == 1
    assert hierfl.load_model("run").predict(torch.tensor([[1, 1], [2, 0]])).tolist() == [0, 1]


def test_options_are_arguments_of_the_function(write_topology):
    config = load_config(write_topology({"name": "torch_app:load_data", "options": {"held": 3}}))
    assert len(load_node_data(config, "b").test) == 3
    assert "held: 3" in config.to_yaml()
    config = load_config(write_topology({"name": "torch_app:load_data", "options": {"hold": 3}}))
    with pytest.raises(ConfigError, match="has no parameter 'hold'"):
        load_node_data(config, "b")


def test_the_cloud_does_not_evaluate_on_the_devices_samples(write_topology):
    assert load_node_data(load_config(write_topology(root="."))).test is None


def test_a_function_that_divides_the_data_needs_own_data(write_topology):
    with pytest.raises(ConfigError, match="divides the data itself"):
        load_node_data(load_config(write_topology(partition={"kind": "iid"})))


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_commands_take_such_a_run(write_topology, tmp_path):
    (tmp_path / "data").mkdir()
    pictures = torch.randn(120, 1, 2, 2, generator=torch.Generator().manual_seed(1))
    torch.save([{"img": x, "label": int(x.sum() > 0)} for x in pictures], "data/pictures.pt")
    write_topology("torch_app:load_file", root="data", validation=0.3)
    for command in (
        "validate t.yaml",
        "run t.yaml --out run --set runtime=process --set adapt={}",
        "evaluate run --data data",
        "predict run data --out classes.csv",
        "export run --out model.pt",
        "adapt run --data data --out adapted",
    ):
        done = run_command(*command.split(), cwd=tmp_path, timeout=400)
        assert done.returncode == 0, f"{command}\n{done.stderr}"
    assert len((tmp_path / "classes.csv").read_text().splitlines()) == 1 + 10


@pytest.mark.slow
@allow_warnings(UNUSED_LOADER_SETTING, NO_BETTER_THAN_BASELINE)
def test_hugging_faces_datasets(write_topology, tmp_path):
    pytest.importorskip("datasets")
    (tmp_path / "hub_data.py").write_text(
        textwrap.dedent("""
        import datasets, numpy as np, torch
        from PIL import Image
        from torch_app import X, Y

        def split(name, **columns):
            whole = datasets.Dataset.from_dict({**columns, "label": Y.tolist()})
            own = whole.shard(2, "ab".index(name), contiguous=False)
            return datasets.DatasetDict(train=own.skip(10), test=own.take(10))

        def plain(name):
            return split(name, pixels=X.tolist())

        def formatted(name):
            return split(name, pixels=X.tolist(), image=X.tolist()).with_format("torch")

        def transformed(name):
            def halve(batch):
                return batch | {"img": [torch.tensor(one) / 2 for one in batch["img"]]}

            return split(name, img=(2 * X).tolist()).with_transform(halve)

        def pictures(name):
            shades = (np.full((2, 2), 9 * y, "u1") for y in Y.tolist())
            return split(name, image=[*map(Image.fromarray, shades)])
        """)
    )
    expected = train(write_topology("torch_app:load_tensors"), "tensors").summary["model_sha256"]
    for name in ("plain", "formatted", "transformed"):
        assert train(write_topology(f"hub_data:{name}"), name).summary["model_sha256"] == expected
    assert train(write_topology("hub_data:pictures"), "pictures").summary["accuracy"] == 1
    test = sys.modules.pop("hub_data").pictures("a")["test"]
    assert hierfl.load_model("pictures").predict(test).tolist() == test["label"][:]


class Redrawing(torch_data.Sampler):
    def __init__(self, count):
        self.count = count

    def __iter__(self):
        return iter(torch.randint(self.count, (10,)).tolist())


@pytest.mark.parametrize("count", [40, 30])
def test_a_sampler_that_draws_anew_loses_no_sample_and_adds_none(count):
    samples, (remark,) = convert(load(PAIRS, sampler=Redrawing(count)))
    assert torch.equal(samples.get_batch(slice(None))[0], X[:count])
    assert f"{count} of 40" in remark


@pytest.mark.parametrize("sampler", [[30, 3, 7], torch_data.SubsetRandomSampler([30, 3, 7])])
@pytest.mark.parametrize("groups", [range(40), [30, 3, 7]])
def test_groups_stay_with_their_samples(sampler, groups):
    data = convert_loader_results(Data(load(PAIRS, sampler=sampler), groups=groups), "pair")
    assert torch.equal(data.train.get_batch(slice(None))[0], X[data.groups])


def test_groups_of_an_unknown_order_are_refused():
    with pytest.raises(DataError, match="has 40 samples"):
        convert(load(PAIRS, sampler=Redrawing(30)), groups=range(30))


class Jittered(Mappings):
    def __getitem__(self, index):
        return X[index] + torch.rand(3), Y[index]


def load_jittered(has_test):
    return Data(Jittered(), PAIRS if has_test else None)


@pytest.mark.parametrize("has_test", [False, True])
def test_augmented_held_out_samples_get_a_warning(has_test, caplog):
    dataset = f"{{name: '{__name__}:load_jittered', options: {{has_test: {has_test}}}}}"
    sets = ["model=linear", f"data.dataset={dataset}"]
    if not has_test:
        sets.append("data.validation=0.3")
    load_node_data(load_config(None, sets))
    assert ("augmented" in caplog.text) != has_test
