"""`algorithm.batch_size` by name or pattern."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from hierfl.config import load_config, read_config
from hierfl.config.digest import compute_config_digest
from hierfl.deploy.flower.settings import build_topology, check_run_config
from hierfl.errors import ConfigError
from hierfl.experiments.settings import expand_grid
from hierfl.learning.adaptation.new_device import make_new_device_config
from hierfl.planning.plan import collect_config_notes, resolve_config

SIZES = "{'*': 48, east-0: 7, west-*: 21}"
RESOLVED = [7, 48, 48, 21, 21, 21]


def load(sizes, *sets):
    return load_config(None, [f"algorithm.batch_size={sizes}", *sets])


def list_sizes(config):
    return [config.algorithm.batch_size_of(name) for name in config.tree.devices]


@pytest.mark.parametrize(
    ("sizes", "expected"),
    [
        ("5", [5] * 6),
        (SIZES, RESOLVED),
        ("{west-*: 21, east-0: 7, '*': 48}", RESOLVED),
        ("{east-1: 3}", [64, 3, 64, 64, 64, 64]),
        ("{east-0: 3, 'east-[0-2]': 9}", [3, 9, 9, 64, 64, 64]),
        ("{east-*: 3, '*ast-0': 4, east-0: 5}", [5, 3, 3, 64, 64, 64]),
    ],
)
def test_a_name_wins_and_then_the_longest_pattern(sizes, expected):
    assert list_sizes(load(sizes)) == expected


@pytest.mark.parametrize(
    ("sizes", "said"),
    [
        ("{eats-0: 3}", "batch_size.eats-0: no device is named 'eats-0'; did you mean east-0?"),
        ("{pi-*: 3}", "batch_size.pi-*: no device is named 'pi-*'"),
        ("{east: 3}", "batch_size.east: no device is named 'east'"),
        ("{east-*: 3, '*ast-0': 4}", "east-* and *ast-0 both match east-0"),
        ("{east-0: 0}", "batch_size.east-0: should be greater than or equal to 1"),
        ("{east-0: 1.5}", "batch_size.east-0: should be an integer"),
        ("{}", "batch_size: should name at least one"),
        ("0", "batch_size: should be greater than or equal to 1"),
    ],
)
def test_wrong_sizes_have_one_error(sizes, said):
    with pytest.raises(ConfigError, match=re.escape(said)) as refusal:
        load(sizes)
    assert "\n" not in refusal.value.message


def test_a_pattern_without_a_device_is_only_named_if_devices_may_join():
    config = load("{east-5: 3, pi-*: 8}", "edges=[{name: east, devices: any, least: 2}]")
    assert config.algorithm.batch_size_of("east-5") == 3
    notes = collect_config_notes(resolve_config(config), 1.0)
    assert any("no device matches pi-*;" in note for note in notes)


def test_nodes_get_the_sizes_and_notice_other_ones():
    config = load(SIZES)
    for text in (config.to_yaml(), config.to_node_yaml()):
        assert list_sizes(read_config(text)) == RESOLVED
    digest = compute_config_digest(config)
    assert digest == compute_config_digest(load("{west-*: 21, east-0: 7, '*': 48}"))
    other = compute_config_digest(load(SIZES.replace("7", "8")))
    assert digest.find_differing_keys(other) == ("algorithm.batch_size.east-0",)


def test_a_grid_can_compare_a_number_with_a_mapping():
    cells = expand_grid([f"algorithm.batch_size=32,{SIZES}"], "--grid")
    sizes = [list_sizes(load(cell["algorithm.batch_size"])) for cell in cells]
    assert sizes == [[32] * 6, RESOLVED]


def test_a_new_device_adapts_with_the_common_size():
    assert make_new_device_config(load(SIZES), Path("rows.csv"), []).algorithm.batch_size == 48


@pytest.mark.parametrize(
    "run_config",
    [
        {"algorithm.batch_size": "{pi-1: 7}"},
        {"algorithm.batch_size": 64, "topology": "algorithm: {batch_size: {pi-1: 7}}"},
    ],
)
def test_flowers_engine_checks_the_names_after_the_discovery(run_config):
    check_run_config(run_config)
    nodes = {"edges": [{"name": "east", "devices": ["pi-0", "pi-1"]}]}
    assert list_sizes(build_topology(run_config, nodes)) == [64, 7]


def test_a_speed_follows_the_batch_only_by_its_time_for_each_sample():
    config = load(
        SIZES, "speeds={'*': 20ms + 0.5ms/sample, east-0: 2x, west-0: 1ms/sample, west-1: 9ms}"
    )
    times_ms = [1000 * config.gradient_time_of(name) for name in config.tree.devices]
    assert times_ms == pytest.approx([47, 44, 44, 21, 9, 30.5])
