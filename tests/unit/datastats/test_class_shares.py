"""The skew tells Dirichlet partitions from random deals, and reveals no device's counts."""

from __future__ import annotations

import json
from types import SimpleNamespace

import numpy as np
import pytest

from hierfl.config import load_config
from hierfl.datastats.class_numbering import ClassNumbering
from hierfl.datastats.class_shares import (
    LARGE_SKEW,
    ClassShares,
    collect_class_shares,
    merge_class_shares,
)
from hierfl.datastats.facts import Facts, merge_facts
from hierfl.link import link_pb2 as pb


def to_shares(row):
    return ClassShares.from_counts({str(label): int(count) for label, count in enumerate(row)})


def measure(table, edges):
    """Return the cloud's skew for counts [devices, classes], dealt to the edges in order."""
    clusters = [
        merge_class_shares(map(to_shares, rows), are_devices=True)
        for rows in np.array_split(np.asarray(table), edges)
    ]
    return merge_class_shares(clusters, are_devices=False).skew


@pytest.mark.parametrize(("classes", "edges", "devices"), [(10, 1, 2), (10, 4, 20), (100, 2, 8)])
def test_dirichlet_partitions_lie_on_the_documented_sides(classes, edges, devices):
    rng = np.random.default_rng(0)

    def draw(alpha):
        by_class = [rng.multinomial(200, rng.dirichlet([alpha] * devices)) for _ in range(classes)]
        return measure(np.transpose(by_class), edges)

    assert sum(draw(0.3) >= LARGE_SKEW for _ in range(20)) >= 19
    assert sum(draw(3) < LARGE_SKEW for _ in range(20)) >= 18


@pytest.mark.parametrize("samples", [2, 8, 30, 1000])
@pytest.mark.parametrize("shares", [[0.5] * 2, [0.95, 0.05], [0.1] * 10, [0.01] * 100])
def test_a_random_deal_is_not_skewed_however_small(shares, samples):
    rng = np.random.default_rng(0)
    skews = [measure(rng.multinomial(samples, shares, size=6), edges=2) for _ in range(30)]
    assert max(skews) < LARGE_SKEW


def test_edges_can_differ_although_their_own_devices_agree():
    assert measure([[90, 10], [90, 10], [10, 90], [10, 90]], edges=2) > 0.7
    assert measure([[100, 0], [0, 100]], edges=1) == 1


def test_an_edge_passes_on_no_counts():
    assert merge_class_shares([to_shares([137, 23])], are_devices=True).to_bytes() == b""
    sent = merge_class_shares([to_shares([137, 0]), to_shares([0, 71])], are_devices=True)
    assert json.loads(sent.to_bytes()) == {
        "samples": 208,
        "shares": {"0": 0.7, "1": 0.3},
        "skew": 1,
    }


def test_a_device_tells_nothing_with_privacy_or_in_its_summary():
    facts = Facts(160, labels=(0, 1), local_counts={"0": 137, "1": 23})
    private = load_config(None, ["privacy={kind: secure-sum}"])
    assert ClassShares.from_device_facts(private, facts).to_bytes() == b""
    assert ClassShares.from_device_facts(load_config(None), facts).samples == 160
    assert b"137" not in facts.to_bytes()


def collect(facts, sent):
    requests = {name: pb.EnrolRequest(class_shares=data) for name, data in sent.items()}
    server = SimpleNamespace(get_requests=lambda: requests)
    return collect_class_shares(server, facts, merge_facts(facts), are_devices=True)


@pytest.mark.parametrize(
    "bad", [b"", b"[", b"3", b'{"samples": -1}', b'{"samples": 9, "shares": {"0": NaN}}']
)
def test_older_and_faulty_children_are_left_out(bad):
    facts = dict.fromkeys("abc", Facts(100, labels=(0, 1)))
    sent = {"a": to_shares([95, 5]).to_bytes(), "b": to_shares([5, 95]).to_bytes(), "c": bad}
    merged = collect(facts, sent)
    assert merged.samples == 200 and merged.skew > LARGE_SKEW


def test_classes_are_compared_by_name_whatever_their_numbers():
    def make_facts(*names):
        return Facts(100, labels=(0, 1), numbering=ClassNumbering(names, is_inferred=True))

    facts = {"a": make_facts("cat", "dog"), "b": make_facts("dog", "cat")}
    sent = {"a": to_shares([90, 10]).to_bytes(), "b": to_shares([10, 90]).to_bytes()}
    assert collect(facts, sent) == ClassShares(200, {"cat": 0.9, "dog": 0.1}, 0.0)
