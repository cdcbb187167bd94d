"""How many bytes a run writes to each node's disk, which wears out if it is an SD card."""

from __future__ import annotations

import json

from hierfl.config import CLOUD, Config
from hierfl.config.digest import shared_config_values
from hierfl.planning.plan import RunPlan, find_search_lr
from hierfl.preflight.memory import measure_state_bytes
from hierfl.units import format_bytes

HEADER_BYTES = 600
"""Typical bytes of a checkpoint beside its arrays and the configuration."""


def estimate_written_bytes(
    config: Config, plan: RunPlan, personal_parameters: int
) -> dict[str, int]:
    """Return the bytes of a run's checkpoints and final model, at the busiest node of each tier.

    Frozen parameters, which only the final model has, are not counted. Nor is the state of
    `cloud.strategy`.
    """
    tree = config.tree
    sizes = plan.sizes
    vector = 4 * plan.algorithm.layout.d
    model = vector + sizes.buffers
    base = model + HEADER_BYTES + len(json.dumps(shared_config_values(config)))
    device_state = measure_state_bytes(plan, "device")
    edge_state = measure_state_bytes(plan, "edge")
    # A device is its own edge for its personal parameters.
    personal = 4 * personal_parameters * (vector + device_state + edge_state) // vector
    decisions = (config.algorithm.edge_steps - 1) * sizes.decision
    edge = base + sizes.downlink + edge_state + decisions
    if config.overlap.rounds:  # it also stores the cloud's bases
        edge += base + sizes.edges
    cloud = base + vector + sizes.downlink + sizes.edges + measure_state_bytes(plan, "cloud")
    cluster_rounds = max(map(config.rounds_of, tree.clusters))
    tiers = {
        "a device": (base + device_state + personal, cluster_rounds),
        "an edge": (edge, cluster_rounds),
    }
    if regions := tree.children.keys() - {CLOUD, *tree.clusters}:
        child_rounds = max(config.rounds_of(tree.children[region][0]) for region in regions)
        drift_state = plan.region_drift.make_region_state() if plan.region_drift else {}
        # It also stores its parent's base, and the change that it has not reported.
        tiers["a region"] = (cloud + (2 + len(drift_state)) * vector, child_rounds)
    tiers["the cloud"] = (cloud, config.algorithm.rounds)
    # The last checkpoint follows the last round. A measured rate rewrites the first one.
    extra = 2 if find_search_lr(config) else 1
    return {tier: size * (rounds + extra) + model for tier, (size, rounds) in tiers.items()}


def describe_disk_writes(config: Config, plan: RunPlan, personal_parameters: int) -> str:
    """Return a line with the figures of `estimate_written_bytes`."""
    if config.runtime == "memory":
        return "disk or card: a run in memory writes no checkpoints"
    written = estimate_written_bytes(config, plan, personal_parameters)
    figures = ", ".join(f"{format_bytes(size)} at {tier}" for tier, size in written.items())
    return f"disk or card: a run writes about {figures}"
