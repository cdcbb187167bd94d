"""Facts of a cluster from sums: as close to the merged ones as a float is to a number."""

from __future__ import annotations

import numpy as np
import pytest

from hierfl.datastats.facts import Facts, FeatureMoments, merge_facts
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


def test_a_devices_summary_reveals_none_of_its_statistics() -> None:
    small, large = (held(rows, 1.0, ("x", "y"), "off", "on") for rows in (5, 60))
    assert strip_statistics(small) == strip_statistics(large)
    assert b"3." not in strip_statistics(small).to_bytes()
