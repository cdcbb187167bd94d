"""What is below a node: how parents on Flower's engine learn the tree."""

from __future__ import annotations

from typing import Any

import pytest

from hierfl.deploy.flower.settings import build_topology, read_discovery_settings
from hierfl.deploy.flower.subtree import build_edge_keys, build_subtree, collect_edge_subtrees
from hierfl.errors import RunFailed
from tests.unit.deploy.flower.run_config import RUN_CONFIG


def own(**keys: Any) -> Any:
    return read_discovery_settings(RUN_CONFIG | keys)


def test_a_tree_is_put_together_from_the_devices_to_the_cloud() -> None:
    east = build_subtree(own(node="east", reserve=2), "a:1", {"east-0": None, "lamp": None})
    west = build_subtree(own(node="west"), "b:1", {"west-0": None})
    north = build_subtree(
        own(node="north", rounds=3, later="hall,west"), "c:1", {"east": east, "west": west}
    )
    assert east["devices"] == ["east-0", "lamp", "east-1", "east-2"] and east["least"] == 2
    below = build_edge_keys(own(later="south"), collect_edge_subtrees({"north": north}))
    cloud = {"address": "d:1", "least": below["least"]}
    tree = build_topology(RUN_CONFIG, {"cloud": cloud, "edges": below["edges"]}).tree
    assert tree.children["cloud"] == ("north", "south")
    assert tree.children["north"] == ("east", "west", "hall")
    assert tree.least == {"cloud": 1, "north": 2, "east": 2, "hall": 1, "south": 1}
    assert {"hall", "south", "east-1"} <= tree.later and not {"east", "west-0"} & tree.later
    assert (len(tree.clusters["hall"]), len(tree.clusters["south"])) == (5, 6)


def test_devices_and_edges_are_not_mixed() -> None:
    edge = build_subtree(own(node="east"), "a:1", {"east-0": None})
    with pytest.raises(RunFailed, match="north has edges and devices: lamp"):
        build_subtree(own(node="north"), "b:1", {"east": edge, "lamp": None})
    with pytest.raises(RunFailed, match="devices at the cloud's SuperLink: lamp"):
        collect_edge_subtrees({"lamp": None})
