"""Chooses how a new topology trains: the sections `algorithm`, `evaluate` and `loss`."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from hierfl.config.types import get_spec_name
from hierfl.scaffold.survey import DataSurvey

EDGE_STEPS = 10
MIN_ROUNDS = 20
MAX_ROUNDS = 200

EVALUATION_INTERVAL = 5
"""The rounds between evaluations of longer runs. Of many noisy early models, one wins by luck."""

MAX_WORK = 10_000_000
"""Limits steps * devices * (values per sample + `STEP_OVERHEAD`), to under a minute of one core."""

STEP_OVERHEAD = 400
"""A device's step without any inputs takes about as long as this many values per sample add."""

VALUES_PER_TOKEN = 100
"""A token costs a transformer about as much time as this many values cost the other models."""

TOTAL_WEIGHT_DECAY = 1200
"""The product of weight decay and steps for `wide-deep`: few samples need a stronger decay."""

MAX_METERED_EXCHANGES = 40
MIN_LOCAL_STEPS = 14
"""The fewest local steps between two exchanges on a metered link.

With this many, the payload is below a tenth of the payload with a vote at every step, metrics
included.
"""

METERED_EDGE_STEPS = 2
METERED_LR = 0.006
METERED_DECAY_SHARE = 1 / 3
"""Adam's steps are shorter than sign steps, so the same weight decay would outweigh them."""

METERED_COMMENT = (
    "For metered links: a device takes `local_steps` steps of its own between two exchanges. Its "
    "bytes grow with `edge_steps` times `rounds`; `hierfl validate` estimates them."
)

THREADS_COMMENT = (
    "Each node uses its share of its machine's cores. With a number instead, the model's hash does "
    "not depend on how many there are."
)


def gains_from_threads(model: Any, data: Mapping[str, Any]) -> bool:
    """Return whether a project has an encoder or convolutions; the other models are too small.

    A `model` of None stands for the convolutional network of the segmentation template.
    """
    return "encoder" in data or model is None or get_spec_name(model) in ("cnn", "cnn-1d")


def choose_rounds(survey: DataSurvey, task: str, devices: int) -> int:
    """Return a number of rounds that doubles with eight times the samples, within limits.

    >>> [choose_rounds(DataSurvey(n, 10), "regression", 4) for n in (10, 1000, 8000, 10**6)]
    [20, 50, 100, 200]
    >>> choose_rounds(DataSurvey(10**6, 600), "regression", 25)
    40
    """
    values = survey.sample_values * (VALUES_PER_TOKEN if task == "next-token" else 1)
    affordable = MAX_WORK / (EDGE_STEPS * devices * (values + STEP_OVERHEAD))
    rounds = min(5 * math.cbrt(survey.samples), affordable, MAX_ROUNDS)
    return max(MIN_ROUNDS, 10 * round(rounds / 10))


def choose_training_sections(
    rounds: int, model: Any, proposed: Mapping[str, Mapping[str, Any]]
) -> dict[str, dict[str, Any]]:
    """Return the sections by name; keys that the reader has proposed replace the usual ones."""
    sections: dict[str, dict[str, Any]] = {
        "algorithm": {"name": "ef-lion", "lr": 0.004, "edge_steps": EDGE_STEPS, "rounds": rounds},
        "evaluate": {"keep_best": True, "prefer_best": True},
    }
    if model == "wide-deep":
        decay = TOTAL_WEIGHT_DECAY / (rounds * EDGE_STEPS)
        sections["algorithm"]["weight_decay"] = round(min(decay, 2.0), 1)
    if rounds > MIN_ROUNDS:
        sections["evaluate"]["every"] = EVALUATION_INTERVAL
    for name, keys in proposed.items():
        sections[name] = {**sections.get(name, {}), **keys}
    return sections


def make_metered_algorithm(voting: Mapping[str, Any]) -> dict[str, Any]:
    """Return an `algorithm` section with about as many gradients as `voting`, in few exchanges."""
    gradients = voting["rounds"] * voting["edge_steps"]
    rounds = min(gradients // MIN_LOCAL_STEPS, MAX_METERED_EXCHANGES) // METERED_EDGE_STEPS
    local_steps = round(gradients / (rounds * METERED_EDGE_STEPS))
    section = {
        **voting,
        "name": "ef-fedavg",
        "lr": METERED_LR,
        "edge_steps": METERED_EDGE_STEPS,
        "rounds": rounds,
    }
    if "weight_decay" in voting:
        section["weight_decay"] = round(METERED_DECAY_SHARE * voting["weight_decay"], 2)
    return section | {"options": {"local_steps": local_steps, "local_optimizer": "adam"}}
