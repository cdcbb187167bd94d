"""Class weights hold for the whole federation, and classes that are outvoted get a warning."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch
import yaml
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import log_loss
from sklearn.utils.class_weight import compute_sample_weight

from hierfl import load_model, run
from hierfl.algorithms.outvoted_classes import describe_outvoted_children, describe_outvoted_classes
from hierfl.config import make_config
from hierfl.config.kept_settings import inherit_reader_settings, restore_kept_settings
from hierfl.datastats.facts import Facts
from hierfl.learning.training.dry_run import perform_dry_run
from hierfl.learning.training.tasks import make_task
from tests.support.suite.expected_warnings import (
    LACKING_CLASSES,
    NO_BETTER_THAN_BASELINE,
    NOTHING_HELD_OUT,
    allow_warnings,
)

WARNING = "most devices of e lack the class 'fault'"


def make_topology(folder, **keys):
    return {
        "model": "linear",
        "runtime": "memory",
        "loss": {"balance": True},
        "data": {
            "root": f"{folder}/{{name}}",
            "dataset": {"csv": {"target": "state"}},
            "partition": {"kind": "own"},
        },
        "algorithm": {"name": "hier-signsgd", "edge_steps": 2, "rounds": 1},
        "edges": [{"name": "e", "devices": ["a", "b", "c"]}],
    } | keys


def write_logs(folder, faults):
    """Write 400 rows for each device, with the given numbers of faults; return all rows."""
    rng = np.random.default_rng(0)
    states = np.array([np.arange(400) < count for count in faults.values()])
    values = rng.normal(1.5 * states)
    for name, own_values, own_states in zip(faults, values, states, strict=True):
        names = np.where(own_states, "fault", "fine")
        rows = "".join(f"{x},{state}\n" for x, state in zip(own_values, names, strict=True))
        Path(folder, name).mkdir()
        Path(folder, name, "log.csv").write_text(f"x,state\n{rows}")
    return values.reshape(-1, 1), states.ravel()


def test_mean_of_the_devices_losses_is_the_balanced_loss_of_the_pooled_data(tmp_path):
    labels = torch.tensor([0] * 15 + [0, 1, 1, 2, 0])
    outputs = torch.randn(20, 4, generator=torch.Generator().manual_seed(0))
    facts = Facts(20, labels=(0, 1, 2, 3), counts=(17, 2, 1, 0))
    task = make_task(make_config(make_topology(tmp_path)), facts)
    batches = zip(outputs.split(5), labels.split(5), strict=True)
    found = np.mean([task.loss(torch.nn.Identity(), batch) for batch in batches])
    weights = compute_sample_weight("balanced", labels)
    expected = log_loss(labels, outputs.double().softmax(1), sample_weight=weights, labels=range(4))
    assert found == pytest.approx(expected, rel=1e-5)


@pytest.mark.medium
@allow_warnings(NO_BETTER_THAN_BASELINE, NOTHING_HELD_OUT)
def test_class_of_one_device_is_found_as_by_scikit_learn(tmp_path, caplog):
    pooled = write_logs(tmp_path, {"a": 0, "b": 0, "c": 40})
    algorithm = {"name": "ef-lion", "lr": 0.05, "edge_steps": 10, "rounds": 8}
    run(make_topology(tmp_path, algorithm=algorithm), out=tmp_path / "run")
    faults = np.random.default_rng(1).normal(1.5, size=(2000, 1))
    expected = LogisticRegression(class_weight="balanced").fit(*pooled).predict(faults).mean()
    found = (load_model(tmp_path / "run").predict({"x": faults[:, 0]}) == "fault").mean()
    assert found == pytest.approx(expected, abs=0.07)
    assert "most devices" not in caplog.text


def test_stored_run_keeps_its_scaling_but_the_next_run_does_not(tmp_path):
    topology = make_topology(tmp_path)
    (tmp_path / "config.yaml").write_text(yaml.safe_dump({"format": 2} | topology))
    assert restore_kept_settings(make_config(topology), tmp_path).data.constant == "exact"
    assert inherit_reader_settings(make_config(topology), tmp_path).data.constant is None


@pytest.mark.medium
@allow_warnings(LACKING_CLASSES, NO_BETTER_THAN_BASELINE, NOTHING_HELD_OUT)
def test_validate_and_run_warn_about_an_outvoted_class(tmp_path, caplog):
    write_logs(tmp_path, {"a": 0, "b": 0, "c": 40})
    topology = make_topology(tmp_path)
    (warning,) = perform_dry_run(make_config(topology)).data_warnings
    assert WARNING in warning and "the default algorithm" in warning
    run(topology, out=tmp_path / "run")
    assert WARNING in caplog.text


def test_partition_of_a_shared_data_set_is_checked(tmp_path):
    write_logs(tmp_path, {"all": 1})
    data = {"root": f"{tmp_path}/all", "dataset": {"csv": {"target": "state"}}}
    config = make_config(make_topology(tmp_path, data=data))
    assert WARNING in perform_dry_run(config).data_warnings[0]


@pytest.mark.parametrize(
    ("algorithm", "holders", "remedy"),
    [
        ({"name": "hier-signsgd"}, "a", "Try the default algorithm, ef-muon; if it still misses"),
        ({"name": "hier-signsgd"}, "ab", None),
        ({"name": "distributed-lion"}, "a", "ef-muon"),
        ({}, "a", None),
        ({"name": "hier-sgd"}, "a", None),
        ({"name": "ef-lion", "options": {"aggregation": "median"}}, "a", "aggregation: mean"),
    ],
)
def test_only_a_majority_without_the_class_gets_a_warning(tmp_path, algorithm, holders, remedy):
    edges = [{"name": "e", "devices": [*"abcd"]}]
    config = make_config(make_topology(tmp_path, algorithm=algorithm, edges=edges))
    classes = {name: ["fine", "fault"] if name in holders else ["fine"] for name in "abcd"}
    warnings = describe_outvoted_classes(config, classes)
    assert [remedy in line for line in warnings] == ([True] if remedy else [])


def test_equal_weights_of_unequal_devices_get_a_warning(tmp_path):
    config = make_config(make_topology(tmp_path, weights="equal"))
    (warning,) = describe_outvoted_children(config, {"a": Facts(900), "b": Facts(80)})
    assert "Remove weights: equal" in warning
    assert not describe_outvoted_children(config, {"a": Facts(90), "b": Facts(80)})


def test_cloud_warns_about_an_edge_without_the_class(tmp_path):
    edges = [{"name": "e", "devices": 2}, {"name": "f", "devices": 2}]
    config = make_config(make_topology(tmp_path, edges=edges))
    (warning,) = describe_outvoted_classes(config, {"e": ["fine"], "f": ["fine", "fault"]})
    assert WARNING in warning
