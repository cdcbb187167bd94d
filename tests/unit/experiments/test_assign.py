"""Devices and edges matched: what always holds, and that it is good for something."""

from __future__ import annotations

import json
from itertools import permutations
from pathlib import Path

import numpy as np
import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from hierfl.config import load_config, read_config
from hierfl.experiments.assign import (
    AssignmentProblem,
    EdgeAssignment,
    build_assignment_problem,
    compute_divergences,
    compute_outvoted_share,
    format_reassigned_topology,
    optimize_assignment,
)
from hierfl.learning.data.statistics import read_class_labels
from hierfl.learning.training.node_data import load_node_data, partition_node_data
from tests.unit.conftest import Run

INTER = """
model: mlp
runtime: memory
data: {dataset: digits, partition: {kind: shards, classes: 5}}
algorithm: {edge_steps: 20, rounds: 3}
edges: [{name: east, devices: 3, address: "127.0.0.1:4701"}, {name: west, devices: 3, capacity: 4}]
allowed_edges: {east-0: [east]}
"""


def mean(devices: AssignmentProblem, places: EdgeAssignment) -> float:
    """The weighted mean of the divergences, by another formula: H(edge) + H(class) - H(both)."""
    joint = devices.count_edge_samples(places) / devices.histograms.sum()

    def entropy(shares: np.ndarray) -> float:
        shares = shares[shares > 0]
        return float(-(shares * np.log(shares)).sum())

    return entropy(joint.sum(1)) + entropy(joint.sum(0)) - entropy(joint.ravel())


@st.composite
def federations(draw: st.DrawFn) -> tuple[AssignmentProblem, EdgeAssignment]:
    edges = draw(st.integers(1, 4))
    extra = draw(st.integers(0, 6))
    places = np.array([*range(edges), *(draw(st.integers(0, edges - 1)) for _ in range(extra))])
    n, classes = places.size, draw(st.integers(1, 5))
    seed = draw(st.integers(0, 2**32))
    generator = np.random.default_rng(seed)
    histograms = generator.integers(0, 30, (n, classes)) * generator.integers(0, 2, (n, classes))
    histograms[:, 0] += 1
    histograms[0] += 1
    reach = generator.random((n, edges)) < draw(st.sampled_from([0.3, 0.8, 1.0]))
    reach[np.arange(n), places] = True
    capacity = np.bincount(places, minlength=edges) + generator.integers(0, 4, edges)
    return AssignmentProblem(histograms, reach, capacity), places


@given(federations())
def test_divergence_never_grows_and_capacities_and_reach_hold(
    given_: tuple[AssignmentProblem, EdgeAssignment],
) -> None:
    devices, before = given_
    after = optimize_assignment(devices, before)
    assert mean(devices, after) <= mean(devices, before) + 1e-9
    numbers = np.bincount(after, minlength=devices.capacity.size)
    assert (numbers >= 1).all()
    assert (numbers <= devices.capacity).all()
    assert devices.reach[np.arange(after.size), after].all()
    assert np.array_equal(optimize_assignment(devices, after), after)
    for first_device, second_device in permutations(range(after.size), 2):
        swapped = after.copy()
        swapped[[first_device, second_device]] = after[[second_device, first_device]]
        if devices.reach[np.arange(after.size), swapped].all():
            assert mean(devices, swapped) >= mean(devices, after) - 1e-8
    for first_device, edge in np.ndindex(devices.reach.shape):
        has_room = numbers[edge] < devices.capacity[edge]
        if devices.reach[first_device, edge] and has_room and numbers[after[first_device]] > 1:
            went = after.copy()
            went[first_device] = edge
            assert mean(devices, went) >= mean(devices, after) - 1e-8


@given(federations())
def test_divergences_add_up_to_mutual_information(
    given_: tuple[AssignmentProblem, EdgeAssignment],
) -> None:
    devices, places = given_
    held = devices.count_edge_samples(places)
    divergences = compute_divergences(held)
    assert (divergences >= -1e-12).all()
    assert np.average(divergences, weights=held.sum(axis=1)) == pytest.approx(mean(devices, places))


@pytest.mark.parametrize("edges", [2, 3, 5])
def test_devices_of_one_class_each_end_up_at_edges_that_have_all(edges: int) -> None:
    places = np.repeat(np.arange(edges), edges)
    histograms = np.eye(edges, dtype=np.int64)[places] * 7
    everywhere = np.ones((edges**2, edges), bool)
    devices = AssignmentProblem(histograms, everywhere, np.full(edges, edges))
    assert compute_divergences(devices.count_edge_samples(places)) == pytest.approx(np.log(edges))
    assert compute_divergences(
        devices.count_edge_samples(optimize_assignment(devices, places))
    ) == pytest.approx(0)


def test_classes_that_most_devices_of_an_edge_lack_are_counted() -> None:
    histograms = np.array([[5, 0, 1], [5, 0, 0], [0, 4, 5], [0, 3, 2]])
    devices = AssignmentProblem(histograms, np.ones((4, 2), bool), np.array([2, 2]))
    assert (
        compute_outvoted_share(devices, np.array([0, 0, 1, 1])) == 0
    )  # half of them is no minority
    devices = AssignmentProblem(histograms, np.ones((4, 2), bool), np.array([3, 1]))
    assert compute_outvoted_share(devices, np.array([0, 0, 0, 1])) == 4 / 25


@pytest.fixture
def inter(tmp_path: Path) -> Path:
    file = tmp_path / "inter.yaml"
    file.write_text(INTER)
    return file


def test_the_new_topology_is_the_old_one_but_for_its_edges(hierfl: Run, inter: Path) -> None:
    code, out, err = hierfl("assign", inter, "--out", "new.yaml", "--set", "seed=3")
    assert (code, err) == (0, "")
    old, new = load_config(inter, ["seed=3"]), load_config(Path("new.yaml"))
    assert new.data.homes == old.tree.clusters
    assert new.tree.parent_of("east-0") == "east"
    assert sorted(new.tree.devices) == sorted(old.tree.devices)
    assert new.tree.clusters != old.tree.clusters
    changed = {"data": old.data, "edges": old.edges}
    assert new.model_copy(update=changed) == old
    for edge in old.edges:
        assert new.tree.find(edge.name).node.model_copy(update={"devices": edge.devices}) == edge
    data = load_node_data(old)
    shares, again = partition_node_data(old, data), partition_node_data(new, data)
    assert all(np.array_equal(shares[name], again[name]) for name in shares)

    # The words agree with an independent count, by the labels' names.
    labels = read_class_labels(data.require_train_samples())
    total = np.bincount(labels, minlength=10) / labels.size
    for tree, column in ((old.tree.clusters, 0), (new.tree.clusters, 1)):
        for name, devices in tree.items():
            held = labels[np.concatenate([shares[device] for device in devices])]
            p = np.bincount(held, minlength=10) / held.size
            kl = sum(a * np.log(a / b) for a, b in zip(p, total, strict=True) if a)
            shown = next(line for line in out.splitlines() if line.startswith(name))
            assert shown.split()[2:][2 * column] == f"{kl:.4f}"

    assert "lack: 0% -> 0%" in out
    assert "compare runs" not in out
    refused = hierfl("assign", inter, "--out", "new.yaml")
    assert (refused.code, "new.yaml exists already" in refused.err) == (2, True)


def test_the_topology_is_printed_if_no_file_is_named(
    hierfl: Run, inter: Path, tmp_path: Path
) -> None:
    code, out, err = hierfl("assign", inter)
    assert code == 0
    assert "moved" in err
    shown = tmp_path / "shown.yaml"
    shown.write_text(out)
    assert "capacity: 4" in out
    again = hierfl("assign", shown)  # the best is not made better
    assert "0 devices moved" in again.err
    assert yaml.safe_load(again.out) == yaml.safe_load(out)


def test_names_like_numbers_stay_names() -> None:
    config = load_config(None, ["edges.east.devices=['7e2', '012', 'on']", "edges.west.devices=1"])
    again = read_config(format_reassigned_topology(config, np.array([0, 0, 0, 1])))
    assert again.tree.clusters["east"] == ("7e2", "012", "on")


def test_the_assignment_problem_has_capacities_reach_and_histograms(inter: Path) -> None:
    devices, places = build_assignment_problem(load_config(inter))
    assert places.tolist() == [0, 0, 0, 1, 1, 1]
    assert devices.capacity.tolist() == [3, 4]
    assert devices.reach.tolist() == [[True, False], *[[True, True]] * 5]
    assert devices.histograms.sum() == 1438
    assert ((devices.histograms > 0).sum(axis=1) == 5).all()


@pytest.mark.slow
def test_votes_of_edges_that_see_all_classes_learn_more(hierfl: Run, inter: Path) -> None:
    sets = ["--set", "allowed_edges={}", "--set", "edges.west.capacity="]
    sets += ["--set", "algorithm.name=hier-signsgd"]
    gained = []
    for seed in (1, 2):
        seeded = [*sets, "--set", f"seed={seed}"]
        said = hierfl("assign", inter, *seeded, "--out", f"new-{seed}.yaml").out
        assert "(one-bit votes may learn such classes worse" in said
        assert hierfl("run", inter, *seeded, "--out", f"old-{seed}").code == 0
        assert hierfl("run", f"new-{seed}.yaml", "--out", f"new-{seed}").code == 0
        before, after = (
            json.loads(Path(f"{which}-{seed}/summary.json").read_text())["accuracy"]
            for which in ("old", "new")
        )
        gained.append(after - before)
    assert np.mean(gained) > 0.02


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("app: mine", "with app: the data of a Flower app's devices are not known"),
        ("data: {partition: {kind: own}}", "with the partition own: the data of each device"),
    ],
)
def test_unknown_data_are_not_taken_into_account(
    hierfl: Run, tmp_path: Path, text: str, says: str
) -> None:
    file = tmp_path / "tree.yaml"
    file.write_text(f"{text}\nedges: [{{name: east, devices: 2}}, {{name: west, devices: 2}}]\n")
    result = hierfl("assign", file)
    assert (result.code, result.out) == (2, "")
    assert says in result.err
