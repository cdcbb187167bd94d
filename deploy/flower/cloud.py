"""The cloud's ServerApp: discovers the nodes of the tree, then runs the usual cloud."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from flwr.serverapp import Grid

from hierfl.cloud.exporters.factory import add_exporters
from hierfl.cloud.main import run_cloud_node
from hierfl.cloud.views.lines import PlainTextView
from hierfl.cloud.views.state import RunState
from hierfl.config import CLOUD, Config
from hierfl.config.kept_settings import restore_derived_values, restore_kept_settings
from hierfl.config.secrets import drop_cloud_secrets
from hierfl.deploy.flower.node_dispatcher import NodeDispatcher
from hierfl.deploy.flower.settings import (
    DiscoverySettings,
    RunConfigValue,
    build_topology,
    check_run_config,
)
from hierfl.deploy.flower.subtree import build_edge_keys, collect_edge_subtrees
from hierfl.errors import RunFailed
from hierfl.file_names import RunFiles
from hierfl.learning.runtime.torch_settings import configure_torch
from hierfl.planning.plan import resolve_config
from hierfl.runs.folder import claim_run_folder
from hierfl.tls.identity import NodeIdentity


def run_cloud_server_app(
    grid: Grid, discovery: DiscoverySettings, run_config: Mapping[str, RunConfigValue]
) -> None:
    """Run the federation whose edges are the nodes of this SuperLink.

    Raises:
        HierflError: for any expected error.
    """
    check_run_config(run_config)  # wrong keys are reported before any node is contacted
    certs = Path(discovery.certs).expanduser() if discovery.certs else None
    identity = NodeIdentity.from_folder(certs, CLOUD) if certs else None
    with NodeDispatcher(grid, CLOUD, discovery.wait) as dispatcher:
        address, children = dispatcher.hold_rendezvous(
            discovery.link_address, discovery.edges, identity
        )
        edges = build_edge_keys(discovery, collect_edge_subtrees(children))
        nodes = {
            "cloud": {"address": address, "least": edges.get("least")},
            "edges": edges["edges"],
            "security": {
                "certs": str(certs) if certs else None,
                "insecure": run_config.get("security.insecure", False),
            },
        }
        config = resolve_discovered_config(run_config, discovery, nodes)
        with open_run_folder(config, discovery) as (folder, state):
            dispatcher.publish_config(drop_cloud_secrets(config).to_node_yaml())
            configure_torch()
            run_cloud_node(
                config,
                folder,
                state,
                token=dispatcher.invitation.token,
                on_grid=dispatcher.watch_link,
            )


@contextmanager
def open_run_folder(
    config: Config, discovery: DiscoverySettings
) -> Iterator[tuple[Path, RunState]]:
    """Claim the run folder `out`; yield it, and the run's state with its views.

    An unfinished run in the folder is resumed. The folder's config.yaml is kept, since the
    addresses of the nodes differ in each run.

    Raises:
        HierflError: see `claim_run_folder`.
    """
    out = Path(discovery.out) if discovery.out else None
    source = None if out is None else out / RunFiles.CONFIG
    with claim_run_folder(config, out, source=source, resume=out is not None) as (folder, warnings):
        for line in warnings:
            print(f"warning: {line}", flush=True)
        with closing(RunState(config)) as state:
            state.add_views(PlainTextView(state, folder, sys.stdout))
            add_exporters(state, folder)
            yield folder, state


def resolve_discovered_config(
    run_config: Mapping[str, RunConfigValue], discovery: DiscoverySettings, nodes: Mapping[str, Any]
) -> Config:
    """Build hierfl's configuration from Flower's run config and the nodes that were discovered.

    Raises:
        ConfigError: if a key or a value is wrong.
        RunFailed: if there are fewer devices than required.
    """
    config = build_topology(run_config, nodes)
    tree = config.tree
    device_counts = {
        edge: sum(device not in tree.later for device in devices)
        for edge, devices in tree.clusters.items()
    }
    total = sum(device_counts.values())
    if total < discovery.devices:
        counts = ", ".join(f"{edge} {devices}" for edge, devices in device_counts.items())
        raise RunFailed(
            f"only {total} of {discovery.devices} devices are attached: {counts}",
            "Start the others before the run, or set a smaller `devices` in the run config.",
        )
    if discovery.out:  # the other nodes get this configuration
        config = restore_kept_settings(config, Path(discovery.out))
        config = restore_derived_values(config, Path(discovery.out))
    return resolve_config(config)
