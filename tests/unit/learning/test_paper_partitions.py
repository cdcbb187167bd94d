"""The partitions `classes`, `unbalanced` and `function` have the properties that they promise."""

from __future__ import annotations

import itertools
import sys
import types

import numpy as np
import pytest

from hierfl.config import load_config
from hierfl.config.digest import shared_config_values
from hierfl.config.user_modules import iter_module_references
from hierfl.errors import ConfigError
from hierfl.learning.data.partition import partition_samples
from hierfl.learning.data.partition_function import partition_by_function
from hierfl.learning.data.statistics import read_class_labels
from hierfl.learning.training.node_data import load_node_data, partition_node_data

LABELS = np.arange(6000) % 10 * 3  # classes need not be consecutive


def make_tree(*counts: int) -> dict[str, list[str]]:
    return {f"e{e}": [f"e{e}-{k}" for k in range(count)] for e, count in enumerate(counts)}


def assert_each_sample_is_used_once(shares, count: int) -> None:
    assert np.array_equal(np.sort(np.concatenate([*shares.values()])), np.arange(count))


@pytest.mark.parametrize("counts", [(10,) * 5, (5, 7, 6), (12, 5)])
def test_devices_and_edges_have_the_numbers_of_classes_asked_for(counts) -> None:
    tree = make_tree(*counts)
    for classes, edge_classes, sigma in itertools.product((1, 2, 3), (None, 5), (0, 3)):
        options = {"classes": classes, "edge_classes": edge_classes, "sigma": sigma}
        shares = partition_samples(LABELS, tree, "classes", seed=classes, **options)
        assert_each_sample_is_used_once(shares, LABELS.size)
        for names in tree.values():
            own = [set(LABELS[shares[name]]) for name in names]
            assert {len(device_classes) for device_classes in own} == {classes}
            assert len(set().union(*own)) == (edge_classes or min(10, classes * len(names)))


def test_edge_iid_gives_each_edge_the_distribution_of_all_data() -> None:
    tree = make_tree(10, 10, 10, 10, 10)
    shares = partition_samples(LABELS, tree, "classes", classes=1, seed=1)
    assert {share.size for share in shares.values()} == {120}
    for names in tree.values():
        of_edge = LABELS[np.concatenate([shares[name] for name in names])]
        assert np.unique(of_edge, return_counts=True)[1].tolist() == [120] * 10


@pytest.mark.parametrize(
    ("counts", "options", "says"),
    [
        ((9,), {"classes": 11}, "at most 10"),
        ((2, 2), {"classes": 2}, "only 8 of the 10 classes"),
        ((9, 9), {"classes": 2, "edge_classes": 4}, "only 8 of the 10 classes"),
        ((9, 2), {"classes": 2, "edge_classes": 5}, "e1 has 2 devices"),
        ((9, 9), {"classes": 6, "edge_classes": 5}, "cannot have 5"),
        ((601,), {"classes": 10}, "600 samples for 601 devices"),
    ],
)
def test_impossible_numbers_of_classes_are_refused(counts, options, says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        partition_samples(LABELS, make_tree(*counts), "classes", seed=1, **options)


@pytest.mark.parametrize("sigma", [0, 0.3, 1])
def test_unbalanced_sizes_are_log_normal(sigma: float) -> None:
    labels = np.zeros(200_000, np.int64)
    shares = partition_samples(labels, make_tree(500, 500), "unbalanced", sigma=sigma, seed=1)
    assert_each_sample_is_used_once(shares, labels.size)
    sizes = [share.size for share in shares.values()]
    assert np.log(sizes).std() == pytest.approx(sigma, rel=0.1, abs=1e-9)


def test_no_device_is_left_empty_by_an_extreme_spread() -> None:
    shares = partition_samples(LABELS[:12], make_tree(10), "unbalanced", sigma=10, seed=1)
    assert_each_sample_is_used_once(shares, 12)
    with pytest.raises(ConfigError, match="without samples"):
        partition_samples(LABELS[:9], make_tree(10), "unbalanced", sigma=1, seed=1)


@pytest.fixture
def module(monkeypatch: pytest.MonkeyPatch) -> types.ModuleType:
    own = types.ModuleType("own_partition")
    monkeypatch.setitem(sys.modules, own.__name__, own)
    return own


def test_a_function_is_repeatable_even_with_global_random_numbers(module) -> None:
    module.split = lambda labels, devices, seed: np.split(np.random.permutation(len(labels)), 2)
    first, again, other = (
        partition_by_function("own_partition:split", LABELS, make_tree(2), seed)["e0-0"].tolist()
        for seed in (1, 1, 2)
    )
    assert first == again != other


@pytest.mark.parametrize(
    ("result", "says"),
    [
        (None, "each of the 2 devices"),
        ([[0]], "each of the 2 devices"),
        ({"e0-0": [0], "other": [1]}, "each of the 2 devices"),
        ([[0], []], "e0-1 no samples"),
        ([[0], [True, False]], "not a list of integers"),
        ([[0], [[1], [2, 3]]], "not a list of integers"),
        ([[0], [-1]], "outside of 0 to 5999"),
        ([[0], [6000]], "outside of 0 to 5999"),
        ([[0], [1, 1]], "a sample twice"),
    ],
)
def test_wrong_results_of_a_function_are_refused(module, result, says: str) -> None:
    module.split = lambda **_: result
    with pytest.raises(ConfigError, match=says):
        partition_by_function("own_partition:split", LABELS, make_tree(2), 1)


def test_the_keys_of_a_topology_reach_the_partitions(module) -> None:
    def load(partition: str):
        return load_config(None, ["data.dataset=digits", f"data.partition={partition}"])

    module.split = lambda labels, devices, seed: {
        name: np.flatnonzero(labels == (edge == "west")) for name, edge in devices.items()
    }
    config = load("{kind: function, function: 'own_partition:split'}")
    assert ("own_partition", "data.partition.function") in iter_module_references(config)
    data = load_node_data(config)
    labels = read_class_labels(data.require_train_samples())
    shares = partition_node_data(config, data)
    assert (set(labels[shares["east-0"]]), set(labels[shares["west-2"]])) == ({0}, {1})
    shares = partition_node_data(load("{kind: classes, classes: 3, edge_classes: 5}"), data)
    assert {len(set(labels[share])) for share in shares.values()} == {3}
    sizes = [*map(len, partition_node_data(load("{kind: unbalanced}"), data).values())]
    assert max(sizes) > 2 * min(sizes)


@pytest.mark.parametrize("kind", ["classes", "unbalanced"])
def test_nodes_compare_the_kind_even_if_all_other_keys_have_their_default(kind: str) -> None:
    config = load_config(None, [f"data.partition.kind={kind}"])
    assert shared_config_values(config)["data.partition.kind"] == kind
