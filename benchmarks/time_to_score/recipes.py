"""A recipe is everything that decides what a run learns, apart from the seed."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence
from typing import Any, NamedTuple

from benchmarks.time_to_score.conditions import (
    DEVICES,
    DEVICES_PER_EDGE,
    EDGES,
    PARTITION,
)
from hierfl.config import Config, load_config
from hierfl.planning.plan import resolve_config

FLOWER = "flower-fedavg"
MUON = "ef-muon"


class Recipe(NamedTuple):
    """The settings of a run. The defaults are hierfl's, with 40 rounds.

    Attributes:
        algorithm: `FLOWER` or `MUON`.
        lr: the first rate of a cosine schedule; None: the algorithm's default.
        rounds: the length of the schedule.
        batch_sizes: the batch size of each of `DEVICES`; only `FLOWER` lets them differ.
        local_steps: with `FLOWER`, each device's gradients in a round.
        optimizer: with `FLOWER`, `sgd` or `adam`.
        momentum: with `FLOWER`, the server's momentum.
        server_lr: with `FLOWER`, the rate of Adam at the server; 0: the server only has momentum.
        quorum: below 1, a step needs only this share of the devices, and late ballots count. What
            the run learns then depends on the devices' speeds and on the link, too.
    """

    algorithm: str
    lr: float | None = None
    rounds: int = 40
    batch_sizes: tuple[int, ...] = (64,) * len(DEVICES)
    local_steps: tuple[int, ...] = ()
    optimizer: str = ""
    momentum: float = 0.0
    server_lr: float = 0.0
    quorum: float = 1.0

    @property
    def counts_late_ballots(self) -> bool:
        """Whether only a real run can tell what the recipe learns."""
        return self.quorum < 1

    @property
    def name(self) -> str:
        """A file name, which only equal recipes share."""
        return f"{self.algorithm}-{hashlib.sha256(json.dumps(self).encode()).hexdigest()[:10]}"

    def describe(self) -> str:
        """Return the settings as a short text."""
        parts = [
            f"lr {self.lr:g}" if self.lr else "default lr",
            f"{self.rounds} rounds",
            f"batch {_format_by_device(self.batch_sizes)}",
        ]
        if self.algorithm == FLOWER:
            parts.append(f"{_format_by_device(self.local_steps)} steps of {self.optimizer}")
            parts.append(f"momentum {self.momentum:g}")
        if self.server_lr:
            parts.append(f"the server's Adam at {self.server_lr:g}")
        if self.counts_late_ballots:
            parts.append(f"quorum {self.quorum:g}")
        return ", ".join(parts)


def _format_by_device(values: Sequence[int]) -> str:
    if len(set(values)) == 1:
        return str(values[0])
    return "/".join(map(str, values[:DEVICES_PER_EDGE]))  # both edges have the same fleet


def make_config(recipe: Recipe, seed: int, sets: Sequence[str] = ()) -> Config:
    """Return a recipe's topology. Flower's clients take its model, data, schedule and steps."""
    algorithm: dict[str, Any] = {
        "name": recipe.algorithm,
        "lr": recipe.lr,
        "rounds": recipe.rounds,
        "edge_steps": 15,
        "batch_size": recipe.batch_sizes[0],
    }
    keys: dict[str, Any] = {
        "seed": seed,
        "model": "cnn",
        "edges": [{"name": edge, "devices": DEVICES_PER_EDGE} for edge in EDGES],
        "algorithm": algorithm,
        "data.dataset": "fashion-mnist",
        "data.partition": PARTITION,
        "data.validation": 0.1,
        "evaluate.every": 1_000_000,  # the benchmark scores the models itself, off the clock
    }
    if recipe.counts_late_ballots:
        keys["quorum"] = {"devices": recipe.quorum, "late": "count"}
    if recipe.algorithm == FLOWER:
        # With these keys, equal steps and no Adam at the server, hierfl's own FedAvg computes
        # Flower's models, which a test checks. Unequal steps it would normalize, and Flower not.
        steps = dict(zip(DEVICES, recipe.local_steps, strict=True))
        options = {"local_steps": steps, "local_optimizer": recipe.optimizer}
        algorithm.update(name="hier-fedavg", edge_steps=1, options=options)
        keys["data.max_examples"] = "unlimited"
        if recipe.momentum:
            keys["cloud.strategy"] = {"FedAvgM": {"server_momentum": recipe.momentum}}
    overrides = [f"{key}={json.dumps(value)}" for key, value in keys.items()]
    return resolve_config(load_config(None, [*overrides, *sets]))
