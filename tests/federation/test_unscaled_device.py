"""A device with far too large inputs does not spoil the mean vote, and honest ones are not cut."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch
from sklearn.datasets import load_digits

import hierfl
from hierfl.algorithms import BUILT_IN_ALGORITHMS
from hierfl.algorithms.base import Settings, Step
from hierfl.datastats.facts import Facts
from hierfl.datastats.node_comparison import (
    OtherUnitError,
    describe_mismatched_nodes,
    describe_own_mismatch,
)
from hierfl.datastats.profile import ColumnRange, DataProfile, summarize_input_level
from hierfl.datastats.summed_facts import merge_as_secure_sum, strip_statistics
from hierfl.learning.training.dry_run import perform_dry_run
from hierfl.learning.training.node_data import load_node_data
from hierfl.planning.plan import resolve_config
from tests.federation.toy import LAYOUT
from tests.support.suite.expected_warnings import allow_warnings

NAMES = ("ef-muon", "ef-lion", "ef-signsgd", "ef-fedavg")
AT = Step(1, "east", 1, 1, np.float32(1))


def combine(name, gradients, examples=None, aggregation="auto", ballot_weights=None):
    """Return the edge's mean of the devices' first ballots, for gradients of equal coordinates."""
    examples = examples or [10] * len(gradients)
    settings = Settings(momentum=0, options={"aggregation": aggregation})
    algorithm = BUILT_IN_ALGORITHMS[name](LAYOUT, settings)
    edge_round = algorithm.edge_round(algorithm.edge_state(), examples)
    for device, value in enumerate(gradients):
        at = replace(AT, weight=len(examples) * examples[device] / sum(examples))
        gradient = np.full(LAYOUT.d, value, np.float32)
        edge_round.add(device, algorithm.ballot(algorithm.device_state(), gradient, at))
    return edge_round.combine(replace(AT, ballot_weights=ballot_weights or {}))


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("factor", [1e3, 1e6])
def test_an_outlier_counts_as_a_device_of_the_usual_size(name, factor):
    np.testing.assert_allclose(combine(name, [1, -factor, 1, 1]), 0.5, atol=0.02)
    np.testing.assert_allclose(combine(name, [1, -factor]), 0, atol=0.03)
    late = combine(name, [1, -factor, 1, 1], ballot_weights={0: 1, 1: 2, 2: 1, 3: 1})
    np.testing.assert_allclose(late, 0.25, atol=0.03)
    assert combine(name, [1, -factor, 1, 1], aggregation="mean").max() < -factor / 5


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize(
    ("gradients", "examples"),
    [
        ([1e-9, 8, 0, 1e-7], None),
        ([1e5, 4e6, 2e5], None),
        ([1] * 300 + [-300], None),
        ([1, 1, 1], [1, 5000, 1]),
        ([1, -2000, 1], [1000, 1, 1000]),
        ([1e6], None),
    ],
    ids=["others fitted", "all unscaled", "one against many", "many samples", "few", "alone"],
)
def test_honest_devices_keep_the_bits_of_the_plain_mean(name, gradients, examples):
    plain = combine(name, gradients, examples, "mean")
    assert combine(name, gradients, examples).tobytes() == plain.tobytes()


def load(partition_id, num_partitions, factor):
    pixels, classes = load_digits(return_X_y=True)
    inputs = torch.tensor(pixels / 16).float()
    targets = torch.tensor(classes)
    own = slice(partition_id, 1400, num_partitions)
    scaled = inputs[own] * (factor if partition_id == 1 else 1)
    return (scaled, targets[own]), (inputs[1400:], targets[1400:])


def make_topology(factor, clusters, standardize=None, model="mlp", privacy=None, **algorithm):
    return hierfl.Topology(
        model=model,
        privacy=privacy,
        data={
            "dataset": {"name": f"{__name__}:load", "options": {"factor": factor}},
            "partition": {"kind": "own"},
            "standardize": standardize,
        },
        algorithm={"name": "ef-muon", "lr": 0.004, "rounds": 12, "edge_steps": 10, **algorithm},
        edges=[{"name": f"edge{i}", "devices": [*names]} for i, names in enumerate(clusters)],
    )


def train(folder, *args, **keys):
    return hierfl.run(make_topology(*args, **keys), out=folder, runtime="memory", progress=False)


@pytest.mark.medium
@allow_warnings("times larger")
def test_the_model_is_about_as_accurate_as_without_the_fault(tmp_path):
    healthy = train(tmp_path / "healthy", 1, ["abcd"]).summary["accuracy"]
    for factor in (1e4, 1e6):
        assert train(tmp_path / str(factor), factor, ["abcd"]).summary["accuracy"] > healthy - 0.04


def build_with_batch_norm():
    layers = torch.nn.Linear(64, 32), torch.nn.BatchNorm1d(32), torch.nn.ReLU()
    return torch.nn.Sequential(*layers, torch.nn.Linear(32, 10))


@pytest.mark.medium
@allow_warnings("times larger")
def test_the_statistics_of_batch_norm_are_those_of_the_other_devices(tmp_path):
    keys = {"model": f"{__name__}:build_with_batch_norm"}
    healthy = train(tmp_path / "healthy", 1, ["abcd"], **keys).summary["accuracy"]
    for factor in (1e4, 1e6):
        unscaled = train(tmp_path / str(factor), factor, ["abcd"], **keys)
        assert unscaled.summary["accuracy"] > healthy - 0.04
        assert unscaled.model()[1].running_var.max() < 100


@pytest.mark.medium
@pytest.mark.parametrize(
    ("clusters", "name"), [(["a", "b", "cd"], "ef-muon"), (["abc"], "ef-signsgd")]
)
def test_a_device_that_no_edge_can_bound_is_refused(clusters, name, tmp_path):
    with pytest.raises(OtherUnitError, match="the inputs of b are over 300 times"):
        perform_dry_run(make_topology(1e3, clusters, name=name).config)
    with pytest.raises(OtherUnitError, match="the inputs of b are over 300 times"):
        train(tmp_path, 1e3, clusters, name=name)


@pytest.mark.medium
def test_a_device_that_can_be_the_only_voter_of_a_round_is_refused():
    with pytest.raises(OtherUnitError, match="the inputs of b are over 300 times"):
        perform_dry_run(make_topology(1e3, ["ab", "cd"], participation=0.5).config)


@pytest.mark.medium
@pytest.mark.parametrize("keys", [{"standardize": "device"}, {"options": {"aggregation": "mean"}}])
def test_the_remedies_are_accepted(keys):
    assert perform_dry_run(make_topology(1e6, ["a", "b", "cd"], **keys).config).trainer


@pytest.mark.medium
@allow_warnings("times larger")
def test_inputs_just_below_the_limit_are_accepted():
    assert perform_dry_run(make_topology(290, ["a", "b", "cd"]).config).trainer


SECURE = {"privacy": {"kind": "secure-sum"}}


@pytest.mark.medium
@pytest.mark.parametrize("clusters", [["abc"], ["abc", "def"]])
def test_with_secure_sums_the_device_itself_refuses_its_inputs(clusters, tmp_path):
    with pytest.raises(OtherUnitError, match="the inputs of b are over 300 times"):
        train(tmp_path, 1e6, clusters, **SECURE)
    config = resolve_config(make_topology(1e5, clusters, **SECURE).config)
    facts = {name: load_node_data(config, name).facts for name in "abc"}
    assert not describe_mismatched_nodes(config, {n: strip_statistics(facts[n]) for n in "abc"})
    merged = merge_as_secure_sum(facts)
    assert not describe_mismatched_nodes(config, {"edge0": merged, "edge1": merged})
    assert not describe_own_mismatch(config, "a", facts["a"], merged)
    with pytest.raises(OtherUnitError, match="the inputs of b are over 300 times"):
        describe_own_mismatch(config, "b", facts["b"], merged)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("factor", "keys"),
    [(290, {}), (1e-6, {}), (1e6, {"standardize": "device"}), (1e6, {"clip": 1})],
)
def test_with_secure_sums_other_inputs_and_the_remedies_are_accepted(factor, keys):
    assert perform_dry_run(make_topology(factor, ["abc"], **SECURE, **keys).config).trainer


def summarize_levels(*levels):
    columns = [ColumnRange(0, level, level, level) for level in levels]
    return Facts(100, profile=DataProfile(range_sums=summarize_input_level(columns)))


@pytest.mark.parametrize(
    ("levels", "refused"),
    [
        ([[2], [700], [2]], "b"),
        ([[2], [550], [2]], ""),
        ([[1], [1e6], [1], [1], [1e6], [1]], "b.+e"),
        ([[1e6]] * 3 + [[1]] * 3, "a.+b.+c"),
        ([[0.01, 1e5], [1e4, 1e11], [0.01, 1e5]], "b"),  # the columns have different units
        ([[1e-4, 1], [100, 1e6], [1e-4, 1]], "b"),
        ([[1e6]] * 3, ""),
        ([[1], [1e-9], [1]], ""),
        ([[1, 1e9], [1, 0], [1, 0]], ""),  # only one device has the rare events
        ([[0.5, 1013], [0, 1013], [0.5, 1013]], ""),  # one device has had no rain
    ],
)
def test_with_secure_sums_a_level_is_compared_with_the_geometric_mean(levels, refused):
    config = make_topology(1, ["abc", "def"], **SECURE).config
    facts = {name: summarize_levels(*own) for name, own in zip("abcdef", levels, strict=False)}
    if refused:
        with pytest.raises(OtherUnitError, match=f"the inputs of {refused} are"):
            describe_mismatched_nodes(config, facts)
    else:
        assert not describe_mismatched_nodes(config, facts)


def test_a_late_device_compares_itself_with_a_sum_that_lacks_it():
    config = make_topology(1, ["abcd"], **SECURE).config
    merged = merge_as_secure_sum({name: summarize_levels(500, 1000) for name in "abc"})
    assert not describe_own_mismatch(config, "d", summarize_levels(5000, 1e12), merged)
    with pytest.raises(OtherUnitError, match="the inputs of d are"):
        describe_own_mismatch(config, "d", summarize_levels(5e8, 1e9), merged)
