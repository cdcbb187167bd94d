"""Which nodes a run needs, waits for, and leaves out."""

from __future__ import annotations

import pytest

from hierfl.cloud.status import StatusFileWriter
from hierfl.cloud.views.base import EdgePresence, EdgeProgress
from hierfl.cloud.views.state import RunState
from hierfl.config import load_config
from hierfl.config.digest import compute_config_digest
from hierfl.config.hosts import list_process_roles
from hierfl.errors import ConfigError, RunFailed
from hierfl.flower.link.voting_client import LinkClient
from hierfl.link.link_grid import LinkGrid
from hierfl.membership.policy import can_run_without
from hierfl.rounds.attendance import AttendancePolicy, await_first_children
from hierfl.runs.participation import describe_unstarted_nodes
from hierfl.runs.status import read_status
from hierfl.telemetry.progress import DevicesAttached
from hierfl.tls.authority import make_certificates
from tests.link.trees import Leaf, echo_app

MINIMUMS = ["edges.0.min_devices=2", "cloud.min_edges=1"]


def test_all_nodes_are_started_and_the_digest_stays():
    plain = load_config(None, [])
    config = load_config(None, MINIMUMS)
    assert list_process_roles(config) == list_process_roles(plain)
    assert compute_config_digest(config) == compute_config_digest(plain)
    assert describe_unstarted_nodes(config) == ""


def test_the_nodes_that_least_leaves_out_are_named():
    config = load_config(None, ["edges.0.least=2", "cloud.least=1"])
    assert "east-2, west, west-0, west-1, west-2." in describe_unstarted_nodes(config)
    assert describe_unstarted_nodes(load_config(None, ["edges.0.devices=any"])) == ""


@pytest.mark.parametrize(
    ("setting", "problem"),
    [
        ("edges.0.min_devices=4", "edges.0.min_devices: should not be more than its 3 devices"),
        ("cloud.min_edges=3", "cloud.min_edges: should not be more than its 2 edges"),
        ("edges.0.min_edges=1", "an edge has min_devices"),
    ],
)
def test_impossible_minimums_are_refused(setting, problem):
    with pytest.raises(ConfigError, match=problem):
        load_config(None, [setting])


def test_a_run_needs_enough_edges_that_have_enough_devices():
    config = load_config(None, MINIMUMS)
    assert can_run_without(config, {"east-0", "west-0"})
    assert can_run_without(config, {"east"})
    assert not can_run_without(config, {"east-0", "east-1", "west"})
    assert not can_run_without(config, {"cloud"})
    assert not can_run_without(load_config(None, []), {"east-0"})


def test_enrolment_waits_a_moment_for_named_nodes_but_not_for_any_device():
    own = ["data.partition={kind: own}", "data.root=data", "cloud.least=1", "edges.0.devices=any"]
    config = load_config(None, own)
    cloud = AttendancePolicy.from_config(config, "cloud")
    assert cloud.grace >= config.quorum.heartbeat and "west" not in cloud.optional
    others = config.tree.clusters["east"][1:]
    assert AttendancePolicy.from_config(config, "east").optional.issuperset(others)


@pytest.mark.parametrize("is_resumed", [False, True])
def test_the_cloud_begins_with_its_quorum_of_edges(is_resumed):
    """A resumed run does not wait for `round_timeout`, which is 600 s here."""
    short_wait = "quorum.heartbeat=0.1" if is_resumed else "quorum.round_timeout=0.1"
    config = load_config(None, ["quorum.edges=0.5", short_wait])
    attendance = AttendancePolicy.from_config(config, "cloud")
    with LinkGrid("127.0.0.1:0", ["east", "west"], quorum=0.5) as grid:
        address = grid.open()
        if not is_resumed:
            with pytest.raises(RunFailed, match="east, west did not connect"):
                await_first_children(config, "cloud", grid, attendance)
        leaf = Leaf(LinkClient(address, "east", echo_app("east")), "east")
        while "east" in grid.missing():
            grid.wait_for_children(0.01)
        await_first_children(config, "cloud", grid, attendance, is_resumed)
        assert grid.roster.unawaited == {"west"}
    assert leaf.join() is None


def test_the_devices_of_a_disconnected_edge_are_unknown(tmp_path):
    state = RunState(load_config(None, []))
    state.handle(EdgePresence("west", True))
    state.handle(EdgeProgress("west", DevicesAttached(3, 3)))
    state.handle(EdgePresence("west", False))
    (tmp_path / "config.yaml").write_text("")
    StatusFileWriter(state, tmp_path)._update_status()
    (west,) = read_status(tmp_path)["edges"]
    assert [device["state"] for device in west["devices"]] == ["unknown"] * 3


def test_a_device_of_the_topology_may_be_added_to_the_certificates(tmp_path):
    config = load_config(None, [])
    names = [
        certificate.name for certificate in make_certificates(config, tmp_path, add=["east/east-1"])
    ]
    assert names.count("east-1") == 1
    with pytest.raises(ConfigError, match="already has a node east-1, below east"):
        make_certificates(config, tmp_path, add=["west/east-1"])
