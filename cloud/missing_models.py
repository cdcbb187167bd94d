"""Names the devices that a run has left without its final model."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from hierfl.config import Config
from hierfl.process.service_advice import choose_advice
from hierfl.runs.participation import drop_unused_names
from hierfl.units import join_names


def describe_missing_models(
    config: Config, lacking: Collection[str], missed_rounds: Mapping[str, int], rounds: int
) -> str:
    """Return the warning on the devices that lack the final model; "" if there are none.

    Args:
        config: the configuration.
        lacking: the nodes that have not acknowledged the final model.
        missed_rounds: the number of rounds that each node has missed.
        rounds: the number of rounds of the run.
    """
    tree = config.tree
    unused = missed_rounds.keys() - drop_unused_names(tree, missed_rounds, rounds).keys()
    named = {*lacking} - unused
    devices = [name for name in tree.devices if name in named]
    if not devices:
        return ""
    problem = f"{join_names(devices)} had not received the final model when the run ended"
    if config.personal:
        return f"{problem}. With `personal`, such a device needs another run."
    if config.repeat is not None:
        return f"{problem}. Such a device fetches the model as soon as it reaches an edge again."
    remedy = choose_advice(
        "Start such a device again while its parents, up to the cloud, run with --stay, or copy "
        "the model: hierfl export RUN --out FOLDER",
        "Such a device asks again while it runs; `hierfl deploy status TOPOLOGY` shows all nodes.",
    )
    return f"{problem}. {remedy}"
