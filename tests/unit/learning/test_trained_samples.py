"""No model is scored without a warning on samples that it, or an ancestor, was trained on."""

import numpy as np
import pytest

import hierfl
from hierfl.config import make_config
from hierfl.learning.training.node_data import load_node_data
from hierfl.learning.training.trained_samples import check_held_out_samples
from tests.support.suite.expected_warnings import (
    NO_BETTER_THAN_BASELINE,
    SAME_DATA,
    allow_warnings,
    expect_warnings,
)

VALUES = np.random.default_rng(0).normal(size=200).round(4)


def write_rows(root, *parts):
    """Replace the files of the device `a` by one for each range; a target is its row's number."""
    (root / "a").mkdir(exist_ok=True)
    for file in (root / "a").iterdir():
        file.unlink()
    for number, rows in enumerate(parts):
        lines = "".join(f"{VALUES[row]},{row}\n" for row in rows)
        (root / "a" / f"{number}.csv").write_text(f"x,y\n{lines}")


def make_topology(root, data=None, **keys):
    fixed = {"root": f"{root}/a", "dataset": {"csv": {"target": "y"}}, "validation": 0.3}
    return {
        "task": "regression",
        "model": "linear",
        "runtime": "memory",
        "data": fixed | {"partition": {"kind": "own"}} | (data or {}),
        "algorithm": {"edge_steps": 1, "rounds": 1},
        "edges": [{"name": "e", "devices": ["a"]}],
        **keys,
    }


def start_device(root, **keys):
    """Check and record as a device does; return trained rows, held-out rows and the warning."""
    config = make_config(make_topology(root, **keys), "topology")
    data = load_node_data(config, "a")
    (record,) = check_held_out_samples(config, {"a": data}, root / "state")
    record.save()
    trained, held_out = (
        set() if part is None else set(part.get_batch(slice(None))[1].flatten().tolist())
        for part in (data.train, data.test)
    )
    return trained, held_out, record.warning


@pytest.mark.some(2)
@pytest.mark.parametrize(
    ("keys", "divisions", "has_leak"),
    [
        ({}, [[range(rows)] for rows in (1, 10, 20, 40, 60, 80, 200)], True),
        ({}, [[range(rows)] for rows in (100, 150, 200)], False),
        ({"data": {"window": 3}}, [[range(200)], [range(100), range(100, 200)]], True),
        ({"data": {"window": 3}}, [[range(100)], [range(200)]], False),
    ],
    ids=["few samples", "many samples", "windows divided anew", "a forecast that grows"],
)
def test_the_warning_counts_the_samples_of_all_earlier_runs(tmp_path, keys, divisions, has_leak):
    learnt = set()
    counts = []
    for parts in divisions:
        write_rows(tmp_path, *parts)
        trained, held_out, warning = start_device(tmp_path, **keys)
        counts.append(len(held_out & learnt))
        expected = f"a: {counts[-1]} of its {len(held_out)} held-out" if counts[-1] else ""
        assert warning.partition(" samples")[0] == expected
        learnt |= trained
    assert any(counts) == has_leak


def test_a_new_run_with_another_seed_forgets_the_record(tmp_path):
    write_rows(tmp_path, range(200))
    start_device(tmp_path)
    assert not start_device(tmp_path, seed=5)[2]
    assert start_device(tmp_path, seed=6, repeat={"every": "1h"})[2]


def test_a_damaged_record_is_named_and_replaced(tmp_path, caplog):
    write_rows(tmp_path, range(200))
    start_device(tmp_path)
    (tmp_path / "state" / "a.trained").write_bytes(b"cut")
    for _ in range(2):
        start_device(tmp_path)
    assert caplog.text.count("cannot read") == 1


@pytest.mark.medium
@pytest.mark.parametrize(("kind", "node"), [("own", "a"), ("iid", "cloud")])
@allow_warnings("seed was 1 when", "held-out samples were", SAME_DATA, NO_BETTER_THAN_BASELINE)
def test_a_run_knows_the_samples_of_its_grandparent(tmp_path, caplog, kind, node):
    write_rows(tmp_path, range(200))
    start = None
    for number, seed in enumerate((1, 2, 2)):
        caplog.clear()
        topology = make_topology(tmp_path, {"partition": {"kind": kind}}, seed=seed)
        run = hierfl.run(topology | {"start_from": start}, out=tmp_path / f"run-{number}")
        start = str(run.folder)
        assert ("seed was 1 when" in caplog.text) == (number == 1)
        assert caplog.text.count("was trained: if") == (number == 1)
        assert any(
            line.startswith(f"{node}: ") and "earlier run" in line for line in caplog.messages
        ) == (number > 0)


@allow_warnings(NO_BETTER_THAN_BASELINE)
@expect_warnings(SAME_DATA, "data.validation was 0 when")
def test_a_start_that_held_out_nothing_causes_a_warning(tmp_path, caplog):
    write_rows(tmp_path, range(200))
    first = hierfl.run(make_topology(tmp_path, {"validation": 0}), out=tmp_path / "first")
    hierfl.run(make_topology(tmp_path, start_from=str(first.folder)), out=tmp_path / "second")
    assert "data.validation was 0 when" in caplog.text


def test_with_privacy_no_hashes_of_samples_are_stored(tmp_path):
    write_rows(tmp_path, range(200))
    keys = {
        "privacy": {"kind": "secure-sum"},
        "weights": "equal",
        "edges": [{"name": "e", "devices": ["a", "b", "c"]}],
    }
    config = make_config(make_topology(tmp_path, **keys), "topology")
    assert not check_held_out_samples(config, {"a": load_node_data(config, "a")}, tmp_path)
