"""Facts of a cluster from sums: as close to the merged ones as a float is to a number."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from hierfl.datastats.class_numbering import ClassNumbering
from hierfl.datastats.facts import Facts, FactsConflict, FeatureMoments, merge_facts
from hierfl.datastats.summed_facts import merge_as_secure_sum, strip_statistics


def held(rows: int, scale: float, columns: tuple[str, ...], *labels: str) -> Facts:
    values = np.random.default_rng(rows).normal(3 * scale, scale, (rows, len(columns)))
    targets = FeatureMoments.of(values[:, :1])
    counts = tuple(range(1, 1 + len(labels)))
    inputs = FeatureMoments.of(values)
    return Facts(
        rows,
        (len(columns),),
        "float32",
        columns,
        labels,
        inputs=inputs,
        targets=targets,
        counts=counts,
    )


@pytest.mark.parametrize("scale", [1e-9, 1.0, 1.7e18])
def test_a_cluster_has_the_moments_and_counts_of_its_devices(scale: float) -> None:
    devices = {
        "a": held(7, scale, ("x", "y"), "off", "on"),
        "b": held(90, scale, ("y", "x"), "on"),
        "c": held(3, scale, ("x", "y"), "broken", "off"),
    }
    found, expected = merge_as_secure_sum(devices), merge_facts(devices)
    for found_moments, expected_moments in (
        (found.inputs, expected.inputs),
        (found.targets, expected.targets),
    ):
        assert (
            found_moments is not None
            and expected_moments is not None
            and found_moments.count == expected_moments.count
        )
        np.testing.assert_allclose(found_moments.mean, expected_moments.mean, rtol=1e-12)
        np.testing.assert_allclose(found_moments.m2, expected_moments.m2, rtol=1e-9)
    plain = {"inputs": None, "targets": None}
    assert {**vars(found), **plain} == {**vars(expected), **plain}


def test_a_devices_summary_reveals_none_of_its_statistics_and_classes() -> None:
    small = held(5, 1.0, ("x", "y"), "off")
    large = held(60, 1.0, ("x", "y"), "broken", "on")
    assert strip_statistics(small) == strip_statistics(large)
    assert b"3." not in strip_statistics(small).to_bytes()


NUMBERING = ClassNumbering(("walk", "run", "sit"), is_inferred=True)
OTHER_NUMBERING = ClassNumbering(("sit", "lie"), is_inferred=True)


@pytest.mark.parametrize(
    "devices",
    [
        [Facts(1, labels=(0, 10)), Facts(1, labels=(2,)), Facts(1, labels=(2, 10))],
        [Facts(1, labels=("1", "2")), Facts(1, labels=("1", "a=b:c")), Facts(1, labels=("ü",))],
        [Facts(1, labels=("true",)), Facts(1, labels=("FALSE", "TRUE")), Facts(1, labels=("",))],
        [Facts(1, labels=(0,), numbering=NUMBERING), Facts(1, labels=(2,), numbering=NUMBERING)],
        [Facts(1, labels=(0,), numbering=NUMBERING), Facts(1, labels=(1,))],
        [
            Facts(1, labels=(0, 1), numbering=NUMBERING),
            Facts(1, labels=(1,), numbering=OTHER_NUMBERING),
        ],
    ],
)
def test_a_secure_sum_merges_classes_as_an_open_one(devices: list[Facts]) -> None:
    by_name = dict(zip("abc", devices, strict=False))
    found = merge_as_secure_sum(by_name)
    expected = merge_facts(by_name)
    assert (found.labels, found.numbering) == (expected.labels, expected.numbering)


@pytest.mark.parametrize("other", [(0, 1), ("0", "1")])
def test_a_secure_sum_does_not_mix_words_with_numbers(other: tuple[Any, ...]) -> None:
    with pytest.raises(FactsConflict, match="classes have names like"):
        merge_as_secure_sum({"a": Facts(1, labels=("bad", "ok")), "b": Facts(1, labels=other)})


def test_an_edge_without_classes_leaves_the_others_numbering() -> None:
    summed = Facts(1, labels=("run", "walk"), numbering=NUMBERING)
    assert merge_facts({"a": summed, "b": strip_statistics(summed)}).numbering == NUMBERING
