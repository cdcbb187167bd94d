"""A recipe is everything that decides what a run learns, apart from the data and the seed."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence
from typing import Any, NamedTuple

from benchmarks.time_to_score.conditions import (
    DEVICES,
    DEVICES_PER_EDGE,
    EDGES,
    SPLITS,
    USUAL_BATCH,
)
from hierfl.config import Config, load_config
from hierfl.planning.plan import resolve_config

FLOWER = "flower-fedavg"
FEDAVG_ALGORITHMS = (FLOWER, "hier-fedavg")
"""With a single exchange in a round, both compute the same models, apart from rounding."""


class Recipe(NamedTuple):
    """The settings of a run. The defaults are hierfl's, apart from the batch.

    Attributes:
        algorithm: `FLOWER`, or one of hierfl's.
        lr: the first rate of a cosine schedule; None: the algorithm's default.
        rounds: the length of the schedule.
        edge_steps: the exchanges between a device and its edge in a round.
        batches: the batch size of each of `DEVICES`.
        local_steps: each device's gradients for an exchange; only `FLOWER` lets them differ.
        optimizer: `sgd` or `adam` for local steps; "" for a vote at every step.
        momentum: with local steps, the server's momentum.
        quorum: below 1, a step needs only this share of the devices, and late ballots count. What
            the run learns then depends on the devices' speeds, too.
    """

    algorithm: str
    lr: float | None = None
    rounds: int = 40
    edge_steps: int = 15
    batches: tuple[int, ...] = (USUAL_BATCH,) * len(DEVICES)
    local_steps: tuple[int, ...] = (1,) * len(DEVICES)
    optimizer: str = ""
    momentum: float = 0.0
    quorum: float = 1.0

    @property
    def counts_late_ballots(self) -> bool:
        """Whether only a real run can tell what the recipe learns, and how long it takes."""
        return self.quorum < 1

    @property
    def is_fedavg(self) -> bool:
        """Whether the recipe is FedAvg in float32."""
        return self.algorithm in FEDAVG_ALGORITHMS

    @property
    def name(self) -> str:
        """A file name, which recipes share only if they learn the same."""
        family = "fedavg" if self.is_fedavg else self.algorithm
        if self.counts_late_ballots:
            family += f"-quorum-{self.quorum:g}"
        return f"{family}-{hashlib.sha256(json.dumps(self[1:-1]).encode()).hexdigest()[:10]}"

    def describe(self) -> str:
        """Return the settings as a short text."""
        parts = [
            f"lr {self.lr:g}" if self.lr else "default lr",
            f"{self.rounds} rounds of {self.edge_steps}",
            f"batch {_format_by_device(self.batches)}",
        ]
        if self.optimizer:
            parts.append(f"{_format_by_device(self.local_steps)} steps of {self.optimizer}")
            parts.append(f"momentum {self.momentum:g}")
        if self.counts_late_ballots:
            parts.append(f"quorum {self.quorum:g}")
        return ", ".join(parts)


def _format_by_device(values: Sequence[int]) -> str:
    if len(set(values)) == 1:
        return str(values[0])
    first_edge = values[:DEVICES_PER_EDGE]
    return "/".join(map(str, first_edge if first_edge == values[DEVICES_PER_EDGE:] else values))


def make_config(recipe: Recipe, split: str, seed: int, sets: Sequence[str] = ()) -> Config:
    """Return a recipe's topology. Flower's clients take only its model, data and schedule."""
    algorithm: dict[str, Any] = {
        "name": "hier-fedavg" if recipe.is_fedavg else recipe.algorithm,
        "lr": recipe.lr,
        "rounds": recipe.rounds,
        "edge_steps": recipe.edge_steps,
        "batch_size": recipe.batches[0],
    }
    if len(set(recipe.batches)) > 1 and recipe.algorithm != FLOWER:
        algorithm["batch_size"] = dict(zip(DEVICES, recipe.batches, strict=True))
    if recipe.optimizer:
        options = {"local_steps": recipe.local_steps[0], "local_optimizer": recipe.optimizer}
        outer = {} if recipe.is_fedavg else {"outer_momentum": recipe.momentum}
        algorithm["options"] = options | outer
    keys: dict[str, Any] = {
        "seed": seed,
        "model": "cnn",
        "edges": [{"name": edge, "devices": DEVICES_PER_EDGE} for edge in EDGES],
        "algorithm": algorithm,
        "data.dataset": "fashion-mnist",
        "data.validation": 0.1,
        "evaluate.every": 1_000_000,  # the benchmark scores the models itself, off the clock
    }
    if recipe.counts_late_ballots:
        keys["quorum"] = {"devices": recipe.quorum, "late": "count"}
    if recipe.is_fedavg:
        keys["data.max_examples"] = "unlimited"
        if recipe.momentum:
            keys["cloud.strategy"] = {"FedAvgM": {"server_momentum": recipe.momentum}}
    overrides = [f"{key}={json.dumps(value)}" for key, value in keys.items()]
    return resolve_config(load_config(None, [*overrides, f"data.partition={SPLITS[split]}", *sets]))
