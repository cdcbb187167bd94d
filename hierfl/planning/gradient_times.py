"""The mean time that devices need for a gradient, for `hierfl plan`."""

from __future__ import annotations

from collections import defaultdict

from hierfl.config import Config
from hierfl.numerics.client_sampling import count_participants
from hierfl.planning.local_steps import compute_relative_steps


def compute_gradient_waits_s(config: Config) -> dict[str, float]:
    """Return the mean seconds until each device has a gradient, by `speeds` and `hosts`.

    The devices of a host compute one after the other and send their votes together, so each also
    waits for the gradients of the others that are drawn for the round. With unequal local steps,
    a time is that of a ballot, divided by the mean number of steps.
    """
    tree = config.tree
    steps = compute_relative_steps(config)
    own = {name: steps[name] * config.gradient_time_of(name) for name in tree.devices}
    sizes = {edge: len(devices) for edge, devices in tree.clusters.items()}
    drawn = {
        edge: count_participants(config.algorithm.participation, size)
        for edge, size in sizes.items()
    }
    waits = dict(own)
    for devices in config.hosts.values():
        edges = {name: tree.parent_of(name) for name in devices if name in own}
        total_by_edge = defaultdict[str, float](float)
        for name, edge in edges.items():
            total_by_edge[edge] += own[name]
        means = {edge: total * drawn[edge] / sizes[edge] for edge, total in total_by_edge.items()}
        host_mean = sum(means.values())
        for name, edge in edges.items():
            # The device itself has taken one of the places of its edge.
            share = (drawn[edge] - 1) / max(sizes[edge] - 1, 1)
            waits[name] += share * (total_by_edge[edge] - own[name]) + (host_mean - means[edge])
    return waits
