"""Chooses the section `data` of a new topology, and a model that fits the data."""

from __future__ import annotations

import re
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from hierfl.config.data_section import Dataset
from hierfl.errors import ConfigError, DataError
from hierfl.learning.data.readers.column_roles import ColumnRoles
from hierfl.quoting import format_shell_command
from hierfl.scaffold.detect import DetectedData
from hierfl.scaffold.open_question import QUESTION_MARK
from hierfl.scaffold.proposals.column_roles import IDENTIFYING_PREFIX
from hierfl.units import join_names

MAX_SAMPLES_FOR_ENCODER = 5000
"""The number of images or texts up to which `hierfl init` proposes a pretrained encoder."""


def build_data_section(
    data: DetectedData | str, task: str, project_folder: Path
) -> tuple[dict[str, Any], list[str]]:
    """Return the section `data`, and comments about what was decided."""
    if isinstance(data, str):
        return {"dataset": data, "partition": {"kind": "iid"}}, []
    folder = project_folder.resolve()
    root = data.root.resolve()
    notes = [*data.proposal.notes]
    if data.proposal.question:
        notes.append(f"{QUESTION_MARK} {data.proposal.question}")
    data_path = root.relative_to(folder) if root.is_relative_to(folder) else root
    if str(data_path).startswith("~"):  # it would be read as a user's home
        data_path = root
    if placeholder := re.search(r"\{(name|edge|role)\}", str(data_path)):
        raise ConfigError(
            "--data",
            f"{data_path} has {placeholder[0]} in its path, which a topology replaces",
            "Rename the folder.",
        )
    section: dict[str, Any] = {"root": str(data_path / "{name}" if data.devices else data_path)}
    encoder = choose_encoder(data, notes)
    if task != "segmentation":
        options = build_reader_settings(data, task, notes, bool(encoder))
        if data.format in Dataset.model_fields:
            section["dataset"] = {data.format: options}
        else:
            section["dataset"] = {"format": data.format, "options": options}
    if encoder:
        section["encoder"] = encoder
    elif data.reader_class.default_transforms:
        section["transforms"] = [*data.reader_class.default_transforms]
    section |= data.proposal.data
    section["partition"] = {"kind": "own" if data.devices else "iid"}
    if "test" not in data.reader_settings:
        section.setdefault("validation", 0.1)
    if data.devices:
        return section, notes
    notes.append(
        "All nodes have these files, and each device trains on an equal share. For devices with "
        f"their own data, give each a folder with its name: {data_path / '{name}'}, and partition: "
        "{kind: own}."
    )
    return section, notes


def choose_encoder(data: DetectedData, notes: list[str]) -> str | None:
    """Return a pretrained encoder's name for a small image or text set, or None; add to `notes`.

    If the encoder's package is not installed, the encoder is only mentioned in the notes, unless
    texts are the only features.
    """
    columns = data.columns
    is_needed = columns is not None and {*columns.features} <= {columns.label}
    if not data.num_samples or (data.num_samples > MAX_SAMPLES_FOR_ENCODER and not is_needed):
        return None
    if data.reader_class.default_encoder is None:
        return None
    name, package = data.reader_class.default_encoder
    input_kind = (
        "pictures" if columns is None else f"texts in `{'`, `'.join(columns.text_columns)}`"
    )
    introduction = (
        f"There are about {data.num_samples:,} {input_kind}. "
        f"A pretrained network, `encoder: {name}`,"
    )
    install = "needs pip install 'hierfl[pretrained]'"
    if find_spec(package) is None and not is_needed:
        notes.append(f"{introduction} learns more from them, with `model: linear`. It {install}.")
        return None
    notes.append(
        f"{introduction} turns each into a vector, from which the model learns. It {install}, "
        "and is downloaded at the first start."
    )
    return name


def build_reader_settings(
    data: DetectedData, task: str, notes: list[str], has_encoder: bool
) -> dict[str, Any]:
    """Return the reader's options for the topology, and append explanations to `notes`."""
    keys = dict(data.reader_settings)
    if data.columns is None:
        return keys
    columns = data.columns
    left_out = dict(data.columns.excluded)
    is_forecast = bool(data.proposal.data.get("horizon"))
    target = _choose_target(data, task, left_out, notes)
    features = _list_features(columns, target, left_out, is_forecast)
    if has_encoder:
        if words := [name for name in features if name in columns.categorical_columns]:
            keys["categories"] = words
        features += columns.text_columns
        left_out = {name: reason for name, reason in left_out.items() if name not in features}
    if not features or (task == "regression" and target is None):
        raise _make_missing_columns_error(data.root, target, left_out)
    if target:
        keys["target"] = target
        left_out.pop(target, None)
    if is_forecast or left_out or columns.files_differ or "optional" in keys:
        keys["features"] = features
        notes += [f"`{name}` is left out: {reason}." for name, reason in left_out.items()]
    if any(reason.startswith(IDENTIFYING_PREFIX) for reason in left_out.values()):
        notes.append(
            "If such a column has only kinds, which all nodes may know, add it to `features`, and "
            "list it in `categories`."
        )
    if words := [name for name in features if name in columns.categorical_columns]:
        names = join_names([f"`{name}`" for name in words])
        notes.append(
            f"All nodes learn the words in {names}. Leave a column out of `features` if its words "
            "are personal."
        )
    return keys


def _choose_target(
    data: DetectedData, task: str, left_out: dict[str, str], notes: list[str]
) -> str | None:
    """Return the column of a table that is predicted, or None; explain the choice in `notes`.

    If the task does not predict the label column, that column is added to `left_out`, which has the
    reason for each column that is no feature.
    """
    columns = data.columns
    assert columns is not None
    target = None
    proposed = data.proposal.target if data.task == task else None
    has_class_column = task == "classification" and "class_from" not in data.reader_settings
    if has_class_column and (target := proposed or columns.label):
        classes = join_names(columns.classes.get(target, ()), 6)
        if classes:
            notes.append(f"`{target}` is the label, with the classes {classes}.")
        else:
            notes.append(f"`{target}` is the label.")
    elif task == "regression":
        target = proposed or columns.regression_target
        if not data.proposal.data.get("horizon"):
            notes.append(f"`{target}` is predicted from the other columns.")
    elif columns.label:
        left_out.setdefault(columns.label, "it is a label")
    return target


def _list_features(
    columns: ColumnRoles, target: str | None, left_out: dict[str, str], is_forecast: bool
) -> list[str]:
    """Return the input columns; in a forecast, the target's own past is the first input."""
    features = [name for name in columns.features if name not in (target, *left_out)]
    if is_forecast and target:
        features.insert(0, target)
    return features


def _make_missing_columns_error(
    root: Path, target: str | None, left_out: dict[str, str]
) -> DataError:
    """Return the error for tables without a usable feature, or without a regression's target."""
    reasons = ", ".join(f"{name} ({reason})" for name, reason in left_out.items())
    hints = [f"Left out: {reasons}."] if reasons else []
    if target:
        option = format_shell_command("--forecast", target)
        hints.append(f"To predict it from its own past, give {option} instead of --target.")
    problem = (
        f"there is no column to predict `{target}` from" if target else "no column is a feature"
    )
    return DataError(f"{root}: {problem}", " ".join(hints) or None)


def choose_model(data: DetectedData | str, task: str) -> Any:
    """Return a model that fits the data."""
    if isinstance(data, DetectedData) and data.proposal.model is not None:
        return data.proposal.model
    is_table = isinstance(data, DetectedData) and data.columns is not None
    if task == "reconstruction":
        return {"autoencoder": {"hidden": [32, 3] if is_table else [128, 16]}}
    if task == "next-token":
        return {"transformer": {"width": 32, "heads": 2, "layers": 1}}
    if is_table:
        return "wide-deep"
    if isinstance(data, DetectedData):
        return data.reader_class.default_model
    return "mlp" if data == "digits" else "cnn"
