"""The seed decides what users' code draws, and partitions that ignore it are refused."""

import random

import numpy as np
import pytest
import torch

import hierfl
from hierfl.errors import HierflError
from tests.support.samples import class_loaders
from tests.support.samples.class_loaders import make_topology


@pytest.mark.parametrize(
    "code",
    [
        {"task": "tests.support.samples.class_loaders:Mixup"},
        {"model": "tests.support.samples.class_loaders:build_jitter"},
    ],
)
def test_numpy_and_random_are_seeded(tmp_path, code):
    results = []
    for attempt in range(2):
        np.random.seed(attempt)
        random.seed(attempt)
        out = tmp_path / str(attempt)
        hierfl.run(make_topology("iid") | code, out=out, progress=False)
        scores = hierfl.load_model(out).scores(torch.eye(4))
        results.append(((out / "model.json").read_text(), repr(scores)))  # with hash and metrics
    assert results[0] == results[1]


@pytest.mark.slow(cases=None)
@pytest.mark.parametrize("function", ["deal_unseeded", "deal_by_process"])
def test_partitions_that_differ_are_refused(tmp_path, function):
    topology = make_topology("function") | {"runtime": "process"}
    topology["data"]["partition"]["function"] = f"tests.support.samples.class_loaders:{function}"
    with pytest.raises(HierflError, match="gives another result"):
        hierfl.run(topology, out=tmp_path, progress=False)


@pytest.mark.parametrize("runtime", ["memory", pytest.param("process", marks=pytest.mark.slow)])
def test_a_partition_gets_the_first_draw_of_its_modules_generator(tmp_path, monkeypatch, runtime):
    monkeypatch.setattr(class_loaders, "MODULE_RNG", np.random.default_rng(7))
    hashes = set()
    for function in ("deal_by_module_rng", "deal_by_new_rng"):
        topology = make_topology("function") | {"runtime": runtime}
        topology["data"]["partition"]["function"] = (
            f"tests.support.samples.class_loaders:{function}"
        )
        run = hierfl.run(topology, out=tmp_path / function, progress=False)
        hashes.add(run.summary["model_sha256"])
    assert len(hashes) == 1
