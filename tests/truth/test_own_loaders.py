"""Each setting of a DataLoader, and each result of a loader for the cloud, is used or named."""

from __future__ import annotations

import inspect
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, RandomSampler, TensorDataset, default_collate

import hierfl
from hierfl.errors import HierflError
from hierfl.learning.data.loader_results import convert_loader_results
from hierfl.learning.inference.evaluate_files import evaluate_saved_model
from hierfl.telemetry import slow_evaluation
from tests.support.suite.expected_warnings import (
    LACKING_CLASSES,
    NOTHING_HELD_OUT,
    SAME_DATA,
    UNUSED_LOADER_SETTING,
    UNUSUAL_PRIVATE_DATA,
    allow_warnings,
    expect_warnings,
)
from tests.truth import own_code
from tests.truth.own_state import list_warnings, train

SAMPLES = [(torch.zeros(2), 0)] * 4
UNUSED = {
    "shuffle": True,
    "sampler": [0, 0, 1, 2, 3],
    "batch_sampler": [[0], [1, 2, 3]],
    "num_workers": 1,
    "pin_memory": True,
    "timeout": 5,
    "worker_init_fn": print,
    "multiprocessing_context": "spawn",
    "generator": torch.Generator(),
    "prefetch_factor": 4,
    "persistent_workers": True,
    "pin_memory_device": "cuda",
    "in_order": False,
}


def list_findings(train, test=None):
    return convert_loader_results(hierfl.Data(train, test), "pair", 1).remarks


def list_remarks(train, test=None):
    return [*map(str, list_findings(train, test))]


def test_each_argument_of_a_loader_is_used_or_named():
    used = {"dataset", "batch_size", "collate_fn", "drop_last"}
    for name in inspect.signature(DataLoader).parameters.keys() - used:
        loader = DataLoader(SAMPLES, **{"num_workers": 1, name: UNUSED[name]})
        assert name in "".join(list_remarks(SAMPLES, loader))
        assert (name in "".join(list_remarks(loader))) == (name != "shuffle")
    assert not list_remarks(DataLoader(SAMPLES, shuffle=True), DataLoader(SAMPLES, 3))
    (remark,) = list_remarks(DataLoader(SAMPLES, sampler=RandomSampler(SAMPLES, True, 2)))
    assert "num_samples" in remark and "replacement" in remark


def load_with_drop_last():
    return DataLoader(own_code.load("classes").train.dataset, 16, drop_last=True)


def test_drop_last_is_named_unless_a_test_loader_has_a_full_batch():
    assert "drop_last" in "".join(list_remarks(DataLoader(SAMPLES, drop_last=True)))
    assert "drop_last" in "".join(list_remarks(SAMPLES, DataLoader(SAMPLES, 5, drop_last=True)))
    assert not list_remarks(SAMPLES, DataLoader(SAMPLES, 3, drop_last=True))


@pytest.mark.parametrize("drops_last", [False, True])
def test_a_test_loaders_shuffle_matters_if_it_decides_what_is_dropped(drops_last):
    (remark,) = list_findings(SAMPLES, DataLoader(SAMPLES, 3, shuffle=True, drop_last=drops_last))
    assert "shuffle" in remark.problem
    assert (remark.level == "note") != drops_last


def test_shuffle_and_drop_last_are_harmless_if_all_test_batches_are_full():
    (remark,) = list_findings(SAMPLES, DataLoader(SAMPLES, 2, shuffle=True, drop_last=True))
    assert remark.level == "note"


class LateShift(hierfl.Classification):
    """Shifts its test inputs by a number that only `build` sets."""

    shift = 0.0

    def load(self, node):
        data = own_code.load("classes")
        if node.role == "device":
            return hierfl.Data(data.train.dataset)
        return hierfl.Data(None, DataLoader(data.test.dataset, 16, collate_fn=self.collate))

    def collate(self, samples):
        inputs, classes = default_collate(samples)
        return inputs + self.shift, classes

    def build(self, facts):
        self.shift = 3.0
        return nn.Linear(6, 3)


def test_the_clouds_test_loader_sees_what_build_has_set(tmp_path):
    topology = hierfl.Topology(
        task=f"{__name__}:LateShift",
        data={"partition": {"kind": "own"}, "standardize": "none"},
        algorithm={"rounds": 1},
        edges=[{"name": "east", "devices": 1}],
        device="cpu",
    )
    run = hierfl.run(topology, runtime="memory", out=tmp_path)
    net = nn.Linear(6, 3)
    net.load_state_dict(load_file(tmp_path / "model.safetensors"))
    inputs, classes = default_collate([*own_code.load("classes").test.dataset])
    expected = functional.cross_entropy(net(inputs + 3.0), classes).item()
    assert run.summary["loss"] == pytest.approx(expected, rel=1e-5)


class Paired(hierfl.Classification):
    """Its batches are pairs of samples, which have no row for each sample."""

    def loss(self, model, batch):
        return functional.cross_entropy(model(batch[0].flatten(0, 1)), batch[1].flatten())

    def metrics(self, model, batch):
        return {"examples": batch[1].numel()}

    def compute(self, sums):
        return super().compute(sums) | {"counted": sums["examples"]}

    def build(self, facts):
        return nn.Linear(6, 3)


def load_pairs(count, tested=0, pairs=-1, root=None):
    def collate(samples):
        inputs, classes = default_collate(samples)
        return inputs.view(pairs, 2, 6), classes.view(pairs, 2)

    inputs = torch.randn(count + tested, 6, generator=torch.Generator().manual_seed(0))
    samples = [*zip(inputs, inputs[:, :3].argmax(1), strict=True)]
    parts = filter(None, (samples[:count], samples[count:]))
    return hierfl.Data(*(DataLoader(part, 16, True, collate_fn=collate) for part in parts))


def train_pairs(folder, **options):
    data = {"dataset": {"name": f"{__name__}:load_pairs", "options": options}}
    if "tested" not in options:
        data |= {"validation": 0.25, "split": "shuffled"}
    topology = hierfl.Topology(
        task=f"{__name__}:Paired",
        data=data | {"partition": {"kind": "iid"}},
        algorithm={"rounds": 1, "edge_steps": 2, "batch_size": 16},
        edges=[{"name": "east", "devices": 1}],
    )
    return hierfl.run(topology, runtime="memory", out=folder)


@pytest.mark.some(2)
@pytest.mark.parametrize(
    ("options", "counted"),
    [
        ({"count": 84}, 20),  # of 21 that are held out
        ({"count": 64, "tested": 22}, 22),
        ({"count": 84, "pairs": 8}, 16),
    ],
    ids=str,
)
def test_no_sample_counts_twice_for_a_collate_fn(options, counted, tmp_path):
    run = train_pairs(tmp_path, **options)
    assert run.summary["counted"] == run.summary["evaluated_on"]["samples"] == counted


@pytest.mark.medium
def test_too_few_samples_for_a_collate_fn_are_refused(tmp_path):
    with pytest.raises(HierflError, match="fails on the 10 samples for evaluation: it needs 16"):
        train_pairs(tmp_path, count=40, pairs=8)


class SqueezingNet(nn.Linear):
    """Loses the axis of the samples in a batch of one."""

    def __init__(self):
        super().__init__(6, 3)

    def forward(self, inputs):
        return super().forward(inputs).squeeze()


def load_with_one_left_over(name="cloud", root=None):
    generator = torch.Generator().manual_seed(sum(name.encode()))
    parts = (torch.randn(count, 6, generator=generator) for count in (64, 161))
    sets = (TensorDataset(inputs, inputs[:, :3].argmax(1)) for inputs in parts)
    return tuple(DataLoader(dataset, 16, drop_last=True) for dataset in sets)


def load_same_with_one_left_over(root=None):
    training, test = load_with_one_left_over()
    if root:
        test = DataLoader(TensorDataset(*torch.load(root / "test.pt")), 16, drop_last=True)
    return training, test


@pytest.mark.some(1)
@pytest.mark.parametrize(
    ("holders", "keys"),
    [
        (["cloud"], {}),
        (["cloud"] * 3, {"evaluate": {"at": "devices"}}),
        (["a", "b", "c"], {"evaluate": {"at": "devices"}}),
        (["a", "b", "c"], {"evaluate": {"at": "devices"}, "privacy": {"kind": "secure-sum"}}),
        (["a", "b", "c"], {"evaluate": {"at": "devices"}, "adapt": {"steps": 4}}),
    ],
    ids=str,
)
def test_a_test_loader_drops_its_last_batch_as_in_pytorch(holders, keys, tmp_path):
    data = {"dataset": f"{__name__}:load_same_with_one_left_over"}
    if "a" in holders:
        data = {"dataset": f"{__name__}:load_with_one_left_over", "partition": {"kind": "own"}}
    with expect_warnings(UNUSUAL_PRIVATE_DATA if "privacy" in keys else UNUSED_LOADER_SETTING):
        run = train(tmp_path, model=f"{__name__}:SqueezingNet", data=data, **keys)
    model = SqueezingNet()
    model.load_state_dict(load_file(tmp_path / "model.safetensors"))
    batches = [batch for name in holders for batch in load_with_one_left_over(name)[1]]
    losses = [functional.cross_entropy(model(inputs), classes) for inputs, classes in batches]
    assert run.summary["evaluated_on"]["samples"] == 16 * len(batches)
    assert run.summary["loss"] == pytest.approx(torch.stack(losses).mean().item(), rel=1e-4)
    if "adapt" in keys:
        assert run.summary["adaptation"]["devices"] == 3


@expect_warnings(UNUSED_LOADER_SETTING)
def test_each_sample_of_a_loader_with_drop_last_is_predicted(tmp_path):
    data = {"dataset": f"{__name__}:load_same_with_one_left_over"}
    run = train(tmp_path, model=f"{__name__}:SqueezingNet", data=data)
    saved = hierfl.load_model(tmp_path)
    model = SqueezingNet()
    model.load_state_dict(load_file(tmp_path / "model.safetensors"))
    loader = load_with_one_left_over()[1]
    assert [*saved.predict(loader)] == model(loader.dataset.tensors[0]).argmax(1).tolist()
    torch.save(loader.dataset.tensors, tmp_path / "test.pt")
    for place in (None, tmp_path):
        evaluate_saved_model(saved, place, tmp_path / "scores.csv")
        assert len((tmp_path / "scores.csv").read_text().splitlines()) == 1 + len(loader.dataset)
        assert evaluate_saved_model(saved, place, None)["loss"] == pytest.approx(
            run.summary["loss"]
        )


def load(name, role, for_cloud):
    data = own_code.load("classes", name)
    results = {"loader": data.test, "pair": (None, data.test), "nothing": None}
    return results[for_cloud] if role == "cloud" else data


def make_data(**options):
    return {
        "dataset": {"name": f"{__name__}:load", "options": options},
        "partition": {"kind": "own"},
    }


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["own", "iid", "dirichlet"])
@expect_warnings(UNUSED_LOADER_SETTING)
@allow_warnings(SAME_DATA, NOTHING_HELD_OUT, LACKING_CLASSES)
def test_unused_settings_are_named_with_each_partition(kind, tmp_path, caplog):
    train(
        tmp_path, data={"dataset": f"{__name__}:load_with_drop_last", "partition": {"kind": kind}}
    )
    assert "not used of the training DataLoader: drop_last" in caplog.text


@pytest.mark.some(1)
@pytest.mark.parametrize(
    ("result", "at", "samples", "said"),
    [
        ("loader", None, 240, "cloud: its 80 samples are not used"),
        ("loader", "cloud", 80, ""),
        ("pair", None, 80, ""),
        ("nothing", None, 240, ""),
        ("typo", None, 240, "KeyError: 'typo'"),
        ("typo", "devices", 240, ""),
    ],
)
def test_the_result_for_the_cloud_is_used_or_shown(result, at, samples, said, tmp_path, capsys):
    with expect_warnings(*([said] if said else [])):
        run = train(tmp_path, data=make_data(for_cloud=result), evaluate={"at": at})
    assert run.summary["evaluated_on"]["samples"] == samples
    output = capsys.readouterr().out
    assert said in output if said else "warning: cloud" not in output


def test_a_missing_argument_is_explained(tmp_path):
    with pytest.raises(HierflError) as caught:
        train(tmp_path, data=make_data())
    assert "options: {for_cloud: VALUE}" in caught.value.hint


def test_a_failing_collate_fn_is_told_the_batch_size():
    with pytest.raises(HierflError) as caught:
        list_remarks(DataLoader(SAMPLES, 2, collate_fn=lambda items: items[1]))
    assert "batch_size=2 is not used" in caught.value.hint


def test_a_test_set_alone_needs_own_data(tmp_path):
    with pytest.raises(HierflError, match="at cloud") as caught:
        train(tmp_path, data=make_data(for_cloud="pair") | {"partition": {"kind": "iid"}})
    assert "{kind: own}" in caught.value.hint


CLOCK = SimpleNamespace(seconds=0.0, monotonic=lambda: CLOCK.seconds)


class TimedNet(nn.Linear):
    """Each pass takes 10 ms of `CLOCK`, whatever its batch."""

    def __init__(self):
        super().__init__(6, 3)

    def forward(self, inputs):
        CLOCK.seconds += 0.01
        return super().forward(inputs)


def load_with_test_batches(size, name="cloud"):
    training, test = load_with_one_left_over(name)
    return training, DataLoader(test.dataset, size)


def load_same_with_test_batches(size):
    return load_with_test_batches(size)


@pytest.mark.some(1)
@pytest.mark.parametrize(("size", "steps", "notes"), [(16, 30, 0), (256, 1, 0), (1, 4, 1)])
@pytest.mark.parametrize("at", ["cloud", "devices"])
@expect_warnings(UNUSED_LOADER_SETTING)
def test_slow_test_batches_are_named_once(at, size, steps, notes, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(slow_evaluation, "time", CLOCK)
    loader = "load_with_test_batches" if at == "devices" else "load_same_with_test_batches"
    run = train(
        tmp_path,
        model=f"{__name__}:TimedNet",
        data={
            "dataset": {"name": f"{__name__}:{loader}", "options": {"size": size}},
            "partition": {"kind": "own" if at == "devices" else "iid"},
        },
        evaluate={"at": at},
        algorithm={"edge_steps": steps, "rounds": 3, "batch_size": 16},
    )
    assert capsys.readouterr().out.count("give it a larger batch_size") == notes
    assert not list_warnings(run)
