"""Each setting of a DataLoader, and each result of a loader for the cloud, is used or named."""

from __future__ import annotations

import inspect

import pytest
import torch
from torch.utils.data import DataLoader, RandomSampler

import hierfl
from hierfl.errors import HierflError
from hierfl.learning.data.loader_results import convert_loader_results
from tests.truth import own_code
from tests.truth.own_state import train

SAMPLES = [(torch.zeros(2), 0)] * 4
UNUSED = {
    "shuffle": True,
    "sampler": [0, 0, 1, 2, 3],
    "batch_sampler": [[0], [1, 2, 3]],
    "num_workers": 1,
    "pin_memory": True,
    "drop_last": True,
    "timeout": 5,
    "worker_init_fn": print,
    "multiprocessing_context": "spawn",
    "generator": torch.Generator(),
    "prefetch_factor": 4,
    "persistent_workers": True,
    "pin_memory_device": "cuda",
    "in_order": False,
}


def list_remarks(train, test=None):
    return convert_loader_results(hierfl.Data(train, test), "pair", 1).remarks


def test_each_argument_of_a_loader_is_used_or_named():
    used = {"dataset", "batch_size", "collate_fn"}
    for name in inspect.signature(DataLoader).parameters.keys() - used:
        loader = DataLoader(SAMPLES, **{"num_workers": 1, name: UNUSED[name]})
        assert name in "".join(list_remarks(SAMPLES, loader))
        assert (name in "".join(list_remarks(loader))) == (name != "shuffle")
    assert not list_remarks(DataLoader(SAMPLES, shuffle=True), DataLoader(SAMPLES, 3))
    (remark,) = list_remarks(DataLoader(SAMPLES, sampler=RandomSampler(SAMPLES, True, 2)))
    assert "num_samples" in remark and "replacement" in remark


def load_with_drop_last():
    return DataLoader(own_code.load("classes").train.dataset, 16, drop_last=True)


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
def test_unused_settings_are_named_with_each_partition(kind, tmp_path, caplog):
    train(
        tmp_path, data={"dataset": f"{__name__}:load_with_drop_last", "partition": {"kind": kind}}
    )
    assert "not used of the DataLoader: drop_last" in caplog.text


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
