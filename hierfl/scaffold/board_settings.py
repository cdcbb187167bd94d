"""Chooses what `hierfl init --boards` changes in a new topology: model, batch and gateways."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from hierfl.config import make_config
from hierfl.config.addresses import split_address
from hierfl.config.boards import BOARD_WINDOW_MODEL
from hierfl.errors import ConfigError
from hierfl.planning.boards import WINDOW_STATISTICS, estimate_heap_bytes, estimate_step_s
from hierfl.scaffold.data_settings import build_reader_settings
from hierfl.scaffold.detect import DetectedData
from hierfl.scaffold.training_settings import EDGE_STEPS, MIN_ROUNDS

GATEWAY_COMMENT = (
    "The devices in `gateway` are boards: microcontrollers or small Pis. `heap_kb` is that of a "
    "Pico W. See `hierfl docs micro`."
)

HIDDEN_UNITS = (16, 8, 4)
"""The first of these with which the model fits into `PICO_HEAP_KB` is chosen."""

BATCH_SIZE = 16
LEARNING_RATE = 0.01
PICO_HEAP_KB = 140
GATEWAY_PORT = 4702

MAX_RUN_S = 600
"""Rounds beyond `MIN_ROUNDS` are given up if a Pico W would compute for longer."""

_OMITTED_KEYS = ("padding", "series", "categories", "max_gap", "transitions")
"""Keys of `csv` that boards lack, and without which a file is still read correctly."""


def fit_data_to_boards(data: DetectedData | str, task: str, rounds: int) -> DetectedData:
    """Return the data with a proposal that suits boards: numbers, a small model, a short run.

    Raises:
        ConfigError: if boards cannot learn from such data.
    """
    if isinstance(data, str) or data.columns is None or not data.devices:
        raise ConfigError(
            "--boards",
            "boards need a folder of CSV files for each device",
            "Put the files into data/NAME. Without data, examples are written for classification, "
            "regression and reconstruction.",
        )
    if data.proposal.data.get("horizon"):
        raise ConfigError("--boards", "boards make no forecasts", "Leave out --forecast.")
    columns = data.columns
    options = build_reader_settings(data, task, [], has_encoder=False)
    target = options.get("target")
    usable = [name for name in options.get("features", columns.features) if name != target]
    words = [name for name in usable if name in columns.categorical_columns]
    features = [name for name in usable if name not in words]
    if not features:
        raise ConfigError("--boards", "boards need a column of numbers as a feature")
    settings = {key: one for key, one in data.reader_settings.items() if key not in _OMITTED_KEYS}
    settings["features"] = features  # a board without files on this machine needs their names
    if optional := [name for name in settings.pop("optional", ()) if name in features]:
        settings["optional"] = optional

    classes = len(columns.classes.get(target or "", ())) if task == "classification" else 0
    model, sizes = _choose_model(task, len(features), classes, "window" in data.proposal.data)
    affordable = MAX_RUN_S / (EDGE_STEPS * estimate_step_s(sizes, BATCH_SIZE))
    algorithm = {
        "lr": LEARNING_RATE,
        "batch_size": BATCH_SIZE,
        "rounds": max(MIN_ROUNDS, min(rounds, 10 * int(affordable / 10))),
    }
    proposal = replace(
        data.proposal,
        data={key: value for key, value in data.proposal.data.items() if key != "standardize"},
        model=model,
        sections={**data.proposal.sections, "algorithm": algorithm},
        notes=[note for note in data.proposal.notes if "`series" not in note],
        forecast_choices=(),
    )
    return replace(
        data,
        reader_settings=settings,
        columns=columns.exclude(dict.fromkeys(words, "boards read only numbers")),
        num_samples=0,  # no encoder is proposed for texts
        proposal=proposal,
    )


def _choose_model(
    task: str, features: int, classes: int, has_windows: bool
) -> tuple[dict[str, Any], list[int]]:
    """Return the key `model`, and the sizes of its inputs and layers."""
    for units in HIDDEN_UNITS:
        if task == "reconstruction":
            name = "autoencoder"
            hidden = [units, min(3, max(1, features // 2))]
            sizes = [features, *hidden, units, features]
        else:
            name = BOARD_WINDOW_MODEL if has_windows else "mlp"
            hidden = [units]
            sizes = [features * (WINDOW_STATISTICS if has_windows else 1), units, classes or 1]
        if estimate_heap_bytes(sizes, classes) <= 1000 * PICO_HEAP_KB:
            break
    return {name: {"hidden": hidden}}, sizes


def make_gateway(edge: Mapping[str, Any]) -> dict[str, Any]:
    """Return the key `gateway` that makes all devices of an edge boards."""
    gateway = {"devices": [*edge["devices"]], "heap_kb": PICO_HEAP_KB}
    if "address" not in edge:
        return gateway
    return {"address": f"{split_address(edge['address'])[0]}:{GATEWAY_PORT}", **gateway}


def check_topology_suits_boards(values: Mapping[str, Any]) -> None:
    """Raise ConfigError if the files or the other options need a key that boards lack."""
    try:
        make_config({key: value for key, value in values.items() if value is not None})
    except ConfigError as error:
        hint = "Nothing was written. `hierfl docs micro` says which files and keys suit boards."
        raise ConfigError("--boards", error.message, hint) from None
