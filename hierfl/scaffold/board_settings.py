"""Chooses what `hierfl init --boards` changes in a new topology: model, batch and gateways."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import cycle
from pathlib import Path
from typing import Any

from hierfl.config import make_config
from hierfl.config.addresses import split_address
from hierfl.config.boards import BOARD_WINDOW_MODEL, CSV_KEYS_THAT_BOARDS_LACK
from hierfl.errors import ConfigError
from hierfl.learning.data.readers.file_classes import list_classes, parse_file_class
from hierfl.planning.boards import WINDOW_STATISTICS, estimate_heap_bytes, estimate_step_s
from hierfl.scaffold.data_settings import build_reader_settings
from hierfl.scaffold.detect import DetectedData
from hierfl.scaffold.training_settings import EDGE_STEPS, MIN_ROUNDS

GATEWAY_COMMENT = (
    "The devices in `gateway` are boards: microcontrollers or small Pis. `heap_kb` is that of a "
    "Pico W with MicroPython. With `security.certs`, the Arduino sketch needs an ESP32 or a serial "
    "port. See `hierfl docs micro`."
)

HIDDEN_UNITS = (16, 8, 4)
"""The sizes of the hidden layer that are tried; the first that fits `PICO_HEAP_KB` is chosen."""

BATCH_SIZE = 16
LEARNING_RATE = 0.01
PICO_HEAP_KB = 140
GATEWAY_PORT = 4702

MAX_RUN_S = 600
"""Rounds beyond `MIN_ROUNDS` are given up if a Pico W would compute for longer."""

SHARES_FOLDER = "shares"
"""The folder of a project in which each board has its share of recordings."""

_DATA_KEYS = ("window", "stride", "horizon", "validation")
"""The proposed keys of `data` that boards have."""


def deal_out_recordings(
    data: DetectedData | str,
    devices: Sequence[str],
    project_folder: Path,
    write: Callable[[Path, bytes], None],
) -> DetectedData | str:
    """Copy recordings that belong to no device to the boards in turn; other data stay as they are.

    Raises:
        ConfigError: if a class has fewer files than there are boards, or the copies' folder is
            taken.
    """
    if isinstance(data, str) or data.devices or data.columns is None:
        return data
    if not (rule := data.reader_settings.get("class_from")):
        return data
    settings = {**data.reader_settings, "test": None}
    files = data.reader_class(data.reader_class.Settings(**settings)).list_used_files(data.root)
    classes = {file: parse_file_class(file, rule) for file in files or ()}
    rarest, count = Counter(classes.values()).most_common()[-1]
    if count < len(devices):
        raise ConfigError(
            "--boards",
            f"boards cannot share a file, and `{rarest}` has {count} for {len(devices)} boards",
            f"Give --edges 1 --devices {count}, or put each board's files into data/NAME.",
        )
    root = project_folder / SHARES_FOLDER
    if any(path.is_file() for path in root.rglob("*")):
        raise ConfigError("NAME", f"{root} exists already", "Nothing was written.")
    copies = []
    for file, device in zip(sorted(classes, key=classes.__getitem__), cycle(devices)):
        copies.append(root / device / file.relative_to(data.root))
        write(copies[-1], file.read_bytes())
    note = "Each board has copies of an equal share of each class's recordings."
    proposal = replace(data.proposal, notes=[*data.proposal.notes, note])
    return replace(data, root=root, devices=devices, files=copies, proposal=proposal)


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
    if data.proposal.data.get("window") == 1:
        raise ConfigError("--boards", "boards cannot classify recordings of fewer than four rows")
    columns = data.columns
    options = build_reader_settings(data, task, [], has_encoder=False)
    target = options.get("target")
    usable = [name for name in options.get("features", columns.features) if name != target]
    words = [name for name in usable if name in columns.categorical_columns]
    features = [name for name in usable if name not in words]
    if not features:
        raise ConfigError("--boards", "boards need a column of numbers as a feature")
    settings = {
        key: value
        for key, value in data.reader_settings.items()
        if key not in CSV_KEYS_THAT_BOARDS_LACK
    }
    settings["features"] = features  # a board without files on this machine needs their names
    if optional := [name for name in settings.pop("optional", ()) if name in features]:
        settings["optional"] = optional

    classes = len(columns.classes.get(target or "", ())) if task == "classification" else 0
    if rule := settings.get("class_from"):
        classes = len(list_classes(data.files, rule))
    model, sizes = _choose_model(task, len(features), classes, "window" in data.proposal.data)
    affordable = MAX_RUN_S / (EDGE_STEPS * estimate_step_s(sizes, BATCH_SIZE))
    algorithm = {
        "lr": LEARNING_RATE,
        "batch_size": BATCH_SIZE,
        "rounds": max(MIN_ROUNDS, min(rounds, 10 * int(affordable / 10))),
    }
    evaluate = dict(data.proposal.sections.get("evaluate", {}))
    evaluate.pop("recent_rows", None)  # a board judges each row against its training data
    proposal = replace(
        data.proposal,
        notes=[note for note in data.proposal.notes if "recent_rows" not in note],
        data={key: value for key, value in data.proposal.data.items() if key in _DATA_KEYS},
        model=model,
        sections={**data.proposal.sections, "algorithm": algorithm, "evaluate": evaluate},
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
