"""Names the keys of a topology that simulated time and energy do not follow."""

from __future__ import annotations

from hierfl.config import Config
from hierfl.planning.gradient_times import compute_gradient_waits_s

CHANNEL_NOTE = (
    "channel: it changes what arrives, but not the time: each ballot is timed as a message on its "
    "device's link"
)


def describe_simulation_gaps(config: Config) -> list[str]:
    """Return a note for each key that has no effect on a run's time or energy, though it might."""
    notes = []
    if not config.is_simulated:
        if config.radio_watts:
            notes.append("radio_watts: ignored, as only runtime: memory with speeds has a radio")
        if config.watts and config.runtime == "memory":
            notes.append("watts: ignored, as runtime: memory computes energy only with speeds")
        return notes
    if config.channel is not None:
        notes.append(CHANNEL_NOTE)
    if isinstance(config.algorithm.batch_size, dict) and not config.has_sample_speeds:
        notes.append(
            "speeds: each time is taken for the device's own batch size, and does not follow that "
            "size; a time such as 20ms + 0.5ms/sample does"
        )
    if config.meter:
        notes.append("meter: ignored, as a simulated run takes its power from watts")
    return notes


def describe_plan_gaps(config: Config) -> list[str]:
    """Return notes on the keys that change a run's time, but not the estimate of `hierfl plan`."""
    # The estimate waits for the slowest device, which is not drawn in every round.
    has_unequal_speeds = len({*compute_gradient_waits_s(config).values()}) > 1
    is_set = {
        "links.nodes": bool(config.links.nodes),
        "quorum": any(config.quorum_of(parent) < 1 for parent in config.tree.children),
        "overlap": bool(config.overlap.rounds),
        "algorithm.round_time": bool(config.algorithm.round_time),
        "algorithm.participation": config.algorithm.participation < 1 and has_unequal_speeds,
        "algorithm.selection": config.algorithm.selection is not None,
        "the keys of secure-sum": config.is_masked,
        "the results of evaluations on devices": config.devices_evaluate,
        "mobility": config.mobility is not None,
        "regions": any(entry.node.edges for entry in config.tree.inner),
        "unequal edges": len({*map(len, config.tree.clusters.values())}) > 1,
    }
    notes = [] if config.channel is None else [CHANNEL_NOTE]
    if ignored := ", ".join(key for key, value in is_set.items() if value):
        notes.append(f"not in this estimate, but in a run with speeds: {ignored}")
    return notes
