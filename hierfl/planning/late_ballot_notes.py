"""Notes on topologies in which `quorum.late: count` cannot save any time."""

from __future__ import annotations

from hierfl.config import Config
from hierfl.membership.policy import compute_quorum_size, get_min_children


def describe_needless_late_ballots(config: Config) -> str:
    """Return a note if each step waits for all devices in spite of `quorum.late`, or ""."""
    if not config.quorum.counts_late_ballots:
        return ""
    if config.algorithm.most_steps == 1:
        return (
            "quorum.late: no effect, as a round's last step waits for all devices; "
            "raise algorithm.edge_steps"
        )
    sizes = {edge: len(devices) for edge, devices in config.tree.clusters.items()}
    needs_all = all(
        _count_needed_ballots(config, edge, size) >= size for edge, size in sizes.items()
    )
    if needs_all and not config.moves_devices:  # devices that move can make a cluster larger
        return (
            "quorum.late: no effect, as each edge needs the ballots of all its devices; "
            "lower quorum.devices or min_devices, or give an edge more devices"
        )
    return ""


def _count_needed_ballots(config: Config, edge: str, devices: int) -> int:
    quorum = compute_quorum_size(config.quorum.devices, devices)
    return max(quorum, get_min_children(config, edge) or 1)
