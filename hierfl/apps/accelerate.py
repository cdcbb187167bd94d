"""Wraps an unmodified Flower app in a topology, which is run like any other."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

from hierfl.apps.app import FlowerApp
from hierfl.config import Config, make_config
from hierfl.config.read import apply_set_options
from hierfl.errors import ConfigError
from hierfl.units import format_count


def build_app_topology(
    app: FlowerApp,
    nodes: int,
    edges: int = 0,
    rounds: int = 1,
    strategy: str | None = None,
    overrides: Sequence[str] = (),
    *,
    edge_mode: str | None = None,
    processes: int | None = None,
) -> Config:
    """Return a topology that runs a Flower app on this machine.

    Args:
        app: the app.
        nodes: how many nodes there are, at least 1.
        edges: the number of edges, among which the nodes are divided in order and as evenly as
            possible; 0: the nodes connect directly to the ServerApp.
        rounds: the rounds of an edge's strategy per round of the ServerApp.
        strategy: `module:attribute` of the edges' strategy; None: FedAvg.
        overrides: `key=value` strings that replace keys of the topology; see `load_config`.
        edge_mode: see the key `app.edge_mode`.
        processes: the number of processes that the nodes share; None: each has its own.

    Raises:
        ConfigError: there are more edges than nodes, or a key that was set is wrong.
    """
    if edges > nodes:
        raise ConfigError(
            "--edges",
            f"{format_count(edges, 'edge')} cannot share {format_count(nodes, 'node')}",
            "Every edge needs a node: give at least as many --nodes.",
        )
    names = [f"node-{index}" for index in range(nodes)]
    cuts = [nodes * index // edges for index in range(edges + 1)] if edges else []
    clusters: list[dict[str, Any]] = [
        {"name": f"edge-{index}", "devices": names[first:end]}
        for index, (first, end) in enumerate(pairwise(cuts))
    ]
    app_section = {
        "path": str(app.folder),
        "run_config": dict(app.run_config),
        "edge_rounds": rounds,
        "edge_strategy": strategy,
        "edge_mode": edge_mode,
    }
    # The folder's name, reduced to what a topology's name may contain.
    name = re.sub(r"[^\w.-]|^[^A-Za-z0-9]", "-", app.folder.name, flags=re.ASCII).strip("-._")[:63]
    children = clusters or [{"name": name} for name in names]
    tree = {"name": name or "app", "app": app_section, "edges": children}
    if processes is not None and processes < nodes:
        tree["hosts"] = {f"host-{index}": names[index::processes] for index in range(processes)}
    return make_config(tree, None, apply_set_options(tree, overrides))
