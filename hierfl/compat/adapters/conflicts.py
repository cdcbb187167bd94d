"""A check and a message of earlier releases, whose rules are rows of the table of conflicts."""

from __future__ import annotations

from hierfl.algorithms.base import Algorithm
from hierfl.config import Config
from hierfl.config.conflicts import check_conflicts
from hierfl.planning.traits import find_instance_traits

LATE_EDGES_ERROR = (
    "on Flower's engine, a topology has the edges that are there from the start",
    "Start the others with `hierfl flower up edge`, and set `later` to their names in the run "
    "config.",
)


def check_sums(config: Config, algorithm: Algorithm) -> None:
    """Raise ConfigError unless a configuration and its algorithm suit secure sums."""
    check_conflicts(config, traits=find_instance_traits(algorithm))
