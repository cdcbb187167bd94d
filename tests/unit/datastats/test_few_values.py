"""Comparisons of devices allow for the sampling error of few values, and still find other units."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest

from hierfl.config import make_config
from hierfl.datastats.facts import Facts, FeatureMoments, merge_facts
from hierfl.datastats.mismatches import describe_other_unit, is_converted_range
from hierfl.datastats.node_comparison import describe_mismatched_nodes, describe_own_mismatch
from hierfl.datastats.profile import ColumnRange, DataProfile, measure_ranges
from tests.support.suite.effort import cases

Draw = Callable[[np.random.Generator, tuple[int, int]], np.ndarray]

CONFIG = make_config({"edges": [{"name": "east", "devices": 6}]}, "test")
COLUMNS = ("a", "b", "temp", "d", "e")
DISTRIBUTIONS: dict[str, Draw] = {
    "normal": lambda rng, shape: rng.normal(0, 1, shape),
    "temperature": lambda rng, shape: rng.normal(15, 12, shape),
    "exponential": lambda rng, shape: rng.exponential(10, shape),
    "lognormal": lambda rng, shape: rng.lognormal(0, 1.5, shape),
    "rain": lambda rng, shape: rng.exponential(2, shape) * (rng.random(shape) < 0.03),
    "on or off": lambda rng, shape: rng.normal(1, 0.05, shape) * rng.choice([5, 5, 5, 900], shape),
}


def summarize(rows: np.ndarray, has_ranges: bool = True) -> Facts:
    ranges = measure_ranges(zip(COLUMNS, rows.T, strict=True)) if has_ranges else {}
    moments = FeatureMoments.of(rows)
    shape = (len(COLUMNS),)
    return Facts(len(rows), shape, "float32", COLUMNS, inputs=moments, profile=DataProfile(ranges))


@pytest.mark.parametrize("distribution", DISTRIBUTIONS)
def test_devices_with_one_distribution_are_hardly_ever_named(distribution: str) -> None:
    rng = np.random.default_rng(0)
    draw = DISTRIBUTIONS[distribution]
    federations = cases(800)
    alarms = 0
    for _ in range(federations):
        sizes = rng.choice([2, 3, 3, 5, 10, 19, 20, 40, 200, 200], 6)
        nodes = {f"east-{i}": summarize(draw(rng, (n, 5))) for i, n in enumerate(sizes)}
        alarms += bool(describe_mismatched_nodes(CONFIG, nodes))
    assert alarms <= 0.02 * federations


@pytest.mark.parametrize("distribution", DISTRIBUTIONS)
def test_so_is_a_device_that_has_only_the_moments_of_a_secure_sum(distribution: str) -> None:
    rng = np.random.default_rng(0)
    draw = DISTRIBUTIONS[distribution]
    devices = cases(800)
    alarms = 0
    for rows in rng.choice([2, 3, 10, 20, 40, 200], devices):
        own, others = (summarize(draw(rng, (n, 5)), has_ranges=False) for n in (rows, 600))
        merged = merge_facts({"others": others, "own": own})
        alarms += bool(describe_own_mismatch(CONFIG, "east-0", own, merged))
    assert alarms <= 0.02 * devices


@pytest.mark.parametrize(
    ("rows", "mean", "factor", "offset", "finding"),
    [
        (3, 50, 1000, 0, "00 times larger"),
        (3, 50, 0.001, 0, "00 times smaller"),
        (3, 14, 1, 273.15, "like Kelvin instead of Celsius"),
        (20, 14, 1.8, 32, "like Fahrenheit instead of Celsius"),
        (20, 0, 100, 0, "times larger"),
        (20, 0, 0.01, 0, "times smaller"),
    ],
)
def test_another_unit_is_found(
    rows: int, mean: float, factor: float, offset: float, finding: str
) -> None:
    rng = np.random.default_rng(0)
    for _ in range(10):
        tables = [rng.normal(mean, 5, (n, 5)) for n in (rows, 3, 3, 3, 200)]
        tables[0][:, 2] = factor * tables[0][:, 2] + offset
        tables.append(rng.normal(mean, 5, (200, 5)))
        nodes = {f"east-{i}": summarize(table) for i, table in enumerate(tables)}
        (warning,) = describe_mismatched_nodes(CONFIG, nodes)
        assert warning.startswith("'temp' at east-0 is ") and finding in warning


@pytest.mark.parametrize(("factor", "offset"), [(1.8, 32), (1, 273.15)])
def test_only_a_column_of_temperatures_has_a_temperature_scale(
    factor: float, offset: float
) -> None:
    usual = ColumnRange.from_moments(22, 2, False)
    found = ColumnRange.from_moments(22 * factor + offset, 2 * factor, False)
    temperatures = "temp airTemp2 cputemp TEMP_C Außentemperatur T_out TMAX oil[°F] oil_degC 温度"
    temperatures += " Tair t_amb Tout DEWP tempsensor"
    others = "load_percent attempts template tempo temporary_staff phase_c time t Torque angle_deg"
    for name in (*temperatures.split(), *others.split()):
        is_temperature = name in temperatures.split()
        assert is_converted_range(name, found, usual) == is_temperature, name
        assert ("Celsius" in describe_other_unit(name, found, usual)) == is_temperature, name


def test_swapped_columns_are_found_among_devices_with_few_rows() -> None:
    rng = np.random.default_rng(0)
    tables = [rng.normal([14, 60, 0, 0, 0], 5, (n, 5)) for n in (3, 3, 10, 200)]
    tables[2] = tables[2][:, [1, 0, 2, 3, 4]]
    nodes = {f"east-{i}": summarize(table) for i, table in enumerate(tables)}
    (warning,) = describe_mismatched_nodes(CONFIG, nodes)
    assert warning.startswith("'a' and 'b' seem swapped at east-2, compared with east-3")
