"""What a configuration says of the data: what is held out, and who has what."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.utils.data import TensorDataset, random_split

from hierfl.config import load_config
from hierfl.deploy.flower.settings import RunConfigValue, build_topology
from hierfl.errors import DataError
from hierfl.learning.data.samples import SampleSet, TensorSamples
from hierfl.learning.data.types import Data
from hierfl.learning.splitting.simple_splits import split_as_shuffled
from hierfl.learning.training.node_data import (
    load_node_data,
    make_node,
    partition_node_data,
    require_facts,
)
from hierfl.learning.training.setup import make_trainer


def numbered(n: int) -> TensorSamples:
    """Samples that are their own numbers, so that each is known again."""
    return TensorSamples((torch.arange(n, dtype=torch.float32)[:, None], torch.arange(n)))


def hold_out(n: int, share: float, seed: int) -> tuple[TensorSamples, TensorSamples]:
    config = load_config(None, [f"data.validation={share}", f"seed={seed}"])
    train, test = split_as_shuffled(config, make_node(config, "cloud"), numbered(n))
    assert isinstance(train, TensorSamples) and isinstance(test, TensorSamples)
    return train, test


def images(samples: SampleSet | None) -> set[tuple[float, ...]]:
    """Return the pixels of all images."""
    assert isinstance(samples, TensorSamples)
    return {tuple(image) for image in samples.tensors[0].flatten(1).tolist()}


@given(st.integers(2, 300), st.floats(0.01, 0.99), st.integers(0, 2**40))
def test_held_out_and_remaining_samples_make_up_the_training_set(
    n: int, share: float, seed: int
) -> None:
    if not 0 < round(n * share) < n:
        with pytest.raises(DataError, match="cannot be held out"):
            hold_out(n, share, seed)
        return
    train, test = hold_out(n, share, seed)
    assert len(test) == round(n * share)
    both = torch.cat([train.tensors[1], test.tensors[1]])
    assert torch.equal(both.sort().values, torch.arange(n))
    assert torch.equal(test.tensors[0][:, 0].long(), test.tensors[1])
    assert torch.equal(hold_out(n, share, seed)[1].tensors[1], test.tensors[1])


def test_a_device_with_few_samples_of_its_own_holds_out_none() -> None:
    config = load_config(None, ["data.validation=0.1", "data.partition.kind=own"])
    samples = numbered(4)
    assert split_as_shuffled(config, make_node(config, "east-0"), samples) == (samples, None)


def test_another_seed_holds_out_others() -> None:
    first_split, second_split = (hold_out(1000, 0.1, seed)[1].tensors[1] for seed in (1, 2))
    assert len(np.intersect1d(first_split, second_split)) < 30


def test_the_test_set_is_out_of_sight_where_there_is_a_validation_set() -> None:
    whole = load_node_data(load_config(None, ["data.dataset=digits"]))
    config = load_config(None, ["data.dataset=digits", "data.validation=0.1"])
    data = load_node_data(config)
    assert isinstance(data.train, TensorSamples) and data.test is not None
    assert (len(data.train), len(data.test)) == (1438 - 144, 144)
    seen = images(data.test)
    assert not seen & images(whole.test)
    assert seen < images(whole.train)
    shares = partition_node_data(config, data)
    assert sum(map(len, shares.values())) == 1438 - 144
    trainer = make_trainer(config, "west-1", data, require_facts(data))
    labels = trainer.samples.get_batch(slice(None))[1]
    assert torch.equal(labels, data.train.tensors[1][shares["west-1"]])


def random_halves() -> Data:
    numbers = torch.arange(40.0)[:, None]
    samples = TensorDataset(numbers, torch.arange(40) % 2)
    train, test = random_split(samples, [20, 20])
    return Data(train, test)


def test_all_nodes_split_a_common_data_set_alike() -> None:
    config = load_config(None, [f"data.dataset={__name__}:random_halves"])
    cloud, device = load_node_data(config), load_node_data(config, "east-0")
    for cloud_part, device_part in ((cloud.train, device.train), (cloud.test, device.test)):
        assert cloud_part is not None and device_part is not None
        assert torch.equal(
            cloud_part.get_batch(slice(None))[0], device_part.get_batch(slice(None))[0]
        )


def test_devices_with_a_common_data_set_have_tasks_of_their_own() -> None:
    config = load_config(None, ["data.dataset=digits"])
    data = load_node_data(config)
    facts = require_facts(data)
    first_task, second_task = (
        make_trainer(config, name, data, facts).task for name in ("east-0", "east-1")
    )
    first_task.teacher = "that of east-0"  # type: ignore[attr-defined]
    assert not hasattr(second_task, "teacher") and not hasattr(data.task, "teacher")


@pytest.mark.parametrize("kind", ["{kind: iid}", "{kind: dirichlet}", "{kind: shards, classes: 5}"])
def test_a_device_that_moves_keeps_its_data(kind: str) -> None:
    digits = ["data.dataset=digits", f"data.partition={kind}"]
    moved = [
        "edges=[{name: east, devices: [west-1, east-2, west-2]}, "
        "{name: west, devices: [east-0, west-0, east-1]}]",
    ]
    homes = ["data.homes={a: [east-0, east-1, east-2], b: [west-0, west-1, west-2]}"]
    before, after, lost = (
        partition_node_data(config, load_node_data(config))
        for sets in ([], moved + homes, moved)
        for config in [load_config(None, [*digits, *sets])]
    )
    assert before.keys() == after.keys()
    assert all(np.array_equal(before[name], after[name]) for name in before)
    assert not all(np.array_equal(before[name], lost[name]) for name in before)


def test_homes_can_be_passed_to_flower() -> None:
    nodes = {"edges": [{"name": "east", "devices": ["b"]}, {"name": "west", "devices": ["a"]}]}
    told: dict[str, RunConfigValue] = {
        "data.homes": "{x: [a], y: [b]}",
        "data.validation": 0.2,
        "data.root": "",
    }
    data = build_topology(told, nodes).data
    assert (data.homes, data.validation) == ({"x": ("a",), "y": ("b",)}, 0.2)
