"""Planned moves of devices (`mobility`)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np

from hierfl.config import Config
from hierfl.errors import ConfigError
from hierfl.numerics.rng import make_keyed_generator
from hierfl.planning.hooks import load_hook

MAX_PLACEMENT_BYTES_PER_DEVICE = 320
"""Room for a device in the text of a `DevicePlacement`: its name three times and an edge's name."""

MovePlan = Callable[[str, int, Sequence[str], str], str]
"""A pure function (device, round, the edges that it may use, its last edge) -> its next edge."""


def load_move_plan(config: Config) -> MovePlan | None:
    """Return the planned moves of the key `mobility`; None if it is not set.

    Raises:
        ConfigError: if the function cannot be imported; the plan raises ConfigError if the function
            fails, or names an edge that the device may not use.
    """
    if config.mobility is None:
        return None
    choose_edge = (
        load_hook(config.mobility, "mobility")
        if isinstance(config.mobility, str)
        else partial(move_at_random, config.mobility.probability)
    )

    def plan_move(device: str, round_: int, edges: Sequence[str], last_edge: str) -> str:
        rng = make_keyed_generator(config.seed, device, round_, 0, "mobility")
        edge = choose_edge(device=device, round=round_, edges=edges, last=last_edge, rng=rng)
        if not isinstance(edge, str) or edge not in edges:
            raise ConfigError(
                "mobility",
                f"{config.mobility} returned {edge!r:.60} for {device} in round {round_}",
                f"It must return one of {', '.join(edges)}; see the key allowed_edges.",
            )
        return str(edge)

    return plan_move


def move_at_random(
    probability: float, *, edges: Sequence[str], last: str, rng: np.random.Generator, **others: Any
) -> str:
    """Return a device's last edge or, with `probability`, one of its other edges, uniformly."""
    other_edges = [edge for edge in edges if edge != last]
    if not other_edges or rng.random() >= probability:
        return last
    return other_edges[rng.integers(len(other_edges))]
