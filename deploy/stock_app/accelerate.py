"""An unchanged Flower app on this machine: its ServerApp in a process, its ClientApp in N.

It is a topology with an `app`, run as any other.
"""

from __future__ import annotations

import re
from itertools import pairwise
from typing import Any

from hierfl.config import Config, make_config
from hierfl.deploy.launcher.job import begun
from hierfl.deploy.launcher.local import run_local
from hierfl.deploy.stock_app.app import FlowerApp
from hierfl.errors import ConfigError
from hierfl.process.processes import Processes
from hierfl.runs.folder import claimed, is_finished
from hierfl.units import plural


def accelerate(config: Config, processes: Processes) -> None:
    """Run the `topology` of a Flower app, each node as one of `processes`.

    Raises:
        HierflError: the app cannot be loaded, the ServerApp failed, or a node ended too early.
    """
    if (earlier := begun(config, None)) and is_finished(config, earlier):
        return
    with claimed(config, earlier, resume=bool(earlier), nodes=config.tree.roles) as (out, _):
        print(
            f"{plural(len(config.tree.devices), 'node')}, whose logs are in {out / 'logs'}",
            flush=True,
        )
        run_local(config, out=out, processes=processes)


def topology(
    app: FlowerApp, nodes: int, edges: int = 0, rounds: int = 1, strategy: str | None = None
) -> Config:
    """Return the topology of an app on this machine.

    Args:
        app: the app.
        nodes: how many nodes there are, at least 1.
        edges: over so many the nodes are divided in their order, as evenly as can be; 0: each node
            is the ServerApp's own.
        rounds: of an edge's strategy, per round of the ServerApp's.
        strategy: `module:attribute` of it; None: FedAvg.

    Raises:
        ConfigError: there are more edges than nodes.
    """
    if edges > nodes:
        raise ConfigError(
            "--edges", f"{plural(edges, 'edge')} cannot share {plural(nodes, 'node')}",
            "Every edge needs a node: give at least as many --nodes.",
        )  # fmt: skip
    names = [f"node-{index}" for index in range(nodes)]
    cuts = [nodes * index // edges for index in range(edges + 1)] if edges else []
    clusters: list[dict[str, Any]] = [
        {"name": f"edge-{index}", "devices": names[first:end]}
        for index, (first, end) in enumerate(pairwise(cuts))
    ]
    chosen = {
        "path": str(app.folder),
        "run_config": app.run_config,
        "edge_rounds": rounds,
        "edge_strategy": strategy,
    }
    name = re.sub(r"[^\w.-]|^[^A-Za-z0-9]", "-", app.folder.name, flags=re.ASCII).strip("-._")[:63]
    tree = clusters or [{"name": name} for name in names]
    return make_config({"name": name or "app", "app": chosen, "edges": tree})
