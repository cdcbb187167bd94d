"""`hosts`: which devices share a process, and what names them."""

from __future__ import annotations

import re

import pytest

from hierfl.config import load_config
from hierfl.config.hosts import list_process_roles, resolve_device_names
from hierfl.config.schema import Config
from hierfl.errors import ConfigError


def config(hosts: str) -> Config:
    return load_config(None, [f"hosts={hosts}"])


def test_a_host_stands_for_its_devices() -> None:
    here = config("{laptop: [east-1, west-0]}")
    assert resolve_device_names(here, ["laptop"]) == ("east-1", "west-0")
    assert resolve_device_names(here, ["west-2", "laptop"]) == ("west-2", "east-1", "west-0")
    assert list_process_roles(here) == {
        "cloud": "cloud",
        "east": "edge",
        "west": "edge",
        "east-0": "device",
        "east-2": "device",
        "west-1": "device",
        "west-2": "device",
        "laptop": "device",
    }


def test_without_hosts_each_node_is_a_process() -> None:
    assert list_process_roles(load_config(None)) == load_config(None).tree.roles


@pytest.mark.parametrize(
    ("hosts", "said"),
    [
        ("{a: [east-9]}", "hosts.a.0: no device is named 'east-9'"),
        ("{a: [east]}", "hosts.a.0: no device is named 'east'"),
        ("{a: [east-0], b: [east-0]}", "hosts.b.0 and hosts.a.0 have the same device 'east-0'"),
        ("{east: [east-0]}", "hosts.east and edges.0.name have the same name 'east'"),
        ("{a: []}", "hosts.a: should name at least one"),
    ],
)
def test_wrong_hosts_are_refused(hosts: str, said: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(said)):
        config(hosts)


def test_the_devices_of_a_flower_app_can_share_a_process() -> None:
    found = load_config(None, ["app=apps/mine", "hosts={a: [east-0, west-0]}"])
    assert found.hosts == {"a": ("east-0", "west-0")}


@pytest.mark.parametrize(
    ("names", "said"),
    [
        (["a", "east-0"], "east-0 is named twice"),
        (["east"], "no device named 'east'"),
        (["esat-0"], "no device named 'esat-0'"),
    ],
)
def test_wrong_names_are_refused(names: list[str], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        resolve_device_names(config("{a: [east-0, east-1]}"), names)


def test_only_the_required_number_of_optional_devices_is_started() -> None:
    open_ = load_config(None, ["edges=[{name: e, devices: any, least: 2}]"])
    assert [*list_process_roles(open_)] == ["cloud", "e", "e-0", "e-1"]
    assert len(open_.tree.devices) == 100


def test_below_an_edge_that_may_join_later_nothing_is_started() -> None:
    edges = "edges=[{name: r, least: 1, edges: [{name: a, devices: 2}, {name: b, devices: 2}]}, "
    later = load_config(None, [f"{edges}{{name: c, devices: 1}}]", "cloud.least=1"])
    assert [*list_process_roles(later)] == ["cloud", "r", "a", "a-0", "a-1"]
    assert later.tree.later == {"b", "b-0", "b-1", "c", "c-0"}


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ("edges=[{name: e, devices: 2, least: 3}]", "least: should not be more than its 2 devices"),
        ("cloud.least=3", "cloud.least: should not be more than its 2 edges"),
        ("edges=[{name: e, devices: 2, least: 0}]", "edges.0.least"),
    ],
)
def test_a_wrong_number_of_needed_devices_is_refused(given: str, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        load_config(None, [given])


def test_devices_that_may_leave_can_be_drawn() -> None:
    given = ["edges=[{name: e, devices: any}]", "algorithm.participation=0.5"]
    assert load_config(None, given).algorithm.samples_devices
    assert load_config(None, ["cloud.least=1", given[1]]).algorithm.participation == 0.5
