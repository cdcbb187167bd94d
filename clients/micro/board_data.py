"""Asks a board about its rows, and converts its sums to the summaries of other devices."""

from __future__ import annotations

import hashlib
import math
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

from hierfl.clients.micro.frames import MessageKind
from hierfl.config import Config
from hierfl.datastats.facts import MAX_NAME_CHARS, Facts, FeatureMoments, Float64
from hierfl.datastats.name_matching import (
    ABSENT_COLUMN,
    deduplicate_class_names,
    match_column_names,
    normalize_nfc,
)
from hierfl.errors import DataError, PayloadError
from hierfl.learning.tabular.cells import parse_class_label
from hierfl.limits import MAX_BOARD_WIDTH
from hierfl.protocol.evaluation_sums import EvaluationSums
from hierfl.protocol.vectors import vector_from_bytes, view_finite_vector
from hierfl.units import join_names

BoardRequest = Callable[[MessageKind, bytes], bytes]
"""Sends a request to a board, and returns the body of its reply."""

_COUNTS = struct.Struct("<II")

_TIME_COLUMN_NAMES = frozenset({"time", "timestamp", "date", "datetime", "ts", "millis"})

_FLOAT32_ROUNDING = float(np.finfo(np.float32).eps)

_MAX_ROUNDED_CONSTANT = 2.0**20
"""Above this size, one step of float32 is too large an input for a model if it is not scaled."""

_MIN_DEVIATION_IN_ROUNDINGS = 8
"""With a smaller deviation, rounding to float32 can add noise of more than 3% to a column."""


@dataclass(frozen=True)
class BoardData:
    """What the gateway knows about a board's rows.

    Attributes:
        facts: the summary for the enrolment.
        held_out: the number of held-out rows.
        labels: the classes in the order of the board's own numbers for them.
        digest: a hash that is equal for boards with the same rows.
        warnings: what the user should know about the rows.
    """

    facts: Facts
    held_out: int
    labels: tuple[str, ...]
    digest: bytes
    warnings: tuple[str, ...]


def summarize_board_data(config: Config, request: BoardRequest) -> BoardData:
    """Let a board read its rows and hold some out; return their summary.

    Raises:
        DataError: if the rows cannot be used.
        PayloadError: if a reply is malformed.
    """
    cells = request(MessageKind.COLUMNS, b"").decode(errors="replace").split("\n")
    names = [normalize_nfc(name) for name in cells]
    features, targets = _choose_columns(config, names)
    has_classes = config.task == "classification"
    # Rows draw the lots of `hierfl.learning.splitting.groups`.
    limit = int(config.data.validation * 2**64)
    salt = _hash_text(f"validation {config.seed}")
    body = struct.pack("<QQHB", salt, limit, len(features), has_classes)
    columns = [*features, *targets]
    for name, position in zip(columns, _find_columns(columns, names), strict=True):
        body += struct.pack(
            "<HQ", position, _hash_text("".join(filter(str.isalnum, name.casefold())))
        )
    reply = request(MessageKind.SUMMARIZE, body)

    end = _COUNTS.size + 8 * len(columns)
    means, squares = view_finite_vector(reply[_COUNTS.size : end], 2 * len(columns)).reshape(2, -1)
    training, held_out = _COUNTS.unpack_from(reply)
    if not training:
        raise DataError("it has no rows to train on")
    if (squares < 0).any():
        raise PayloadError("a negative variance")
    moments = FeatureMoments(training + held_out, tuple(means.tolist()), tuple(squares.tolist()))
    warnings = _describe_coarse_columns(columns, moments)
    if limit and not held_out:
        warnings.append("it has too few rows to hold out some for evaluation")
    has_times = not _TIME_COLUMN_NAMES.isdisjoint(map(str.casefold, names))
    if held_out and targets and has_times:
        warnings.append(
            "a board holds out single rows of its log and learns their neighbours, so the score "
            "may be optimistic: test later rows with `hierfl evaluate`"
        )
    moments = _remove_rounding_variance(moments)
    labels = _parse_labels(reply[end:]) if has_classes else ()
    facts = Facts(
        training,
        shape=(len(features),),
        dtype="float32",
        columns=tuple(features),
        labels=tuple(deduplicate_class_names(labels)),
        target_shape={0: None, 1: ()}.get(len(targets), (len(targets),)),
        inputs=None if config.data.standardize == "none" else moments.at(range(len(features))),
        targets=moments.at(range(len(features), len(columns)))
        if config.task == "regression"
        else None,
    )
    return BoardData(facts, held_out, labels, hashlib.sha256(reply).digest(), tuple(warnings))


def _describe_coarse_columns(columns: Sequence[str], moments: FeatureMoments) -> list[str]:
    """Return a warning about the columns whose changes float32 hardly resolves, or none."""
    share = _MIN_DEVIATION_IN_ROUNDINGS * _FLOAT32_ROUNDING
    names = [
        repr(name)
        for name, mean, deviation in zip(columns, moments.mean, moments.deviation(), strict=True)
        if 0 < deviation <= share * abs(mean)
    ]
    if not names:
        return []
    return [f"a board's float32 is too coarse for {join_names(names)}: subtract an offset"]


def _remove_rounding_variance(moments: FeatureMoments) -> FeatureMoments:
    """Make constants of columns that vary only by rounding errors, as other devices do."""
    means = np.array(moments.mean)
    deviations = moments.deviation()
    is_constant = (deviations > 0) & (deviations <= _FLOAT32_ROUNDING * abs(means))
    is_constant &= abs(means) < _MAX_ROUNDED_CONSTANT
    # Only six digits of float32 are certain. With more, the nodes' constants would differ.
    means[is_constant] = [np.float32(f"{mean:.6g}") for mean in means[is_constant]]
    squares = np.where(is_constant, 0.0, moments.m2)
    return FeatureMoments(moments.count, tuple(means.tolist()), tuple(squares.tolist()))


def _choose_columns(config: Config, names: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the names of the features and of the targets that the task learns."""
    csv = config.data.dataset.csv
    assert csv is not None
    targets = [*(csv.target or ())]
    excluded = match_column_names(targets, names)
    default_features = sorted(
        name
        for position, name in enumerate(names)
        if position not in excluded and name and not name.startswith("Unnamed: ")
    )
    features = [normalize_nfc(name) for name in csv.features or default_features]
    if not 0 < len(features) <= MAX_BOARD_WIDTH:
        raise DataError(f"it has {len(features)} features; a board has 1 to {MAX_BOARD_WIDTH}")
    if any(len(name) > MAX_NAME_CHARS or names.count(name) > 1 for name in features + targets):
        raise DataError("the name of a column occurs twice, or is too long")
    if config.task == "classification" and len(targets) > 1:
        raise DataError(f"data.dataset.csv.target has {len(targets)} columns; classes need one")
    return features, [] if config.task == "reconstruction" else targets


def _find_columns(wanted: Sequence[str], names: Sequence[str]) -> list[int]:
    positions = match_column_names(wanted, names)
    if ABSENT_COLUMN in positions:
        raise DataError(
            f"its rows have no column {wanted[positions.index(ABSENT_COLUMN)]!r}",
            "The first line must name the columns, with commas between them.",
        )
    return positions


def _hash_text(text: str) -> int:
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "little")


def _parse_labels(data: bytes) -> tuple[str, ...]:
    labels = [parse_class_label(cell) or "" for cell in data.decode(errors="replace").split("\n")]
    if not all(0 < len(label) <= MAX_NAME_CHARS for label in labels):
        raise DataError("a row's class is missing, too long, or a number that is not whole")
    return tuple(labels)


def compute_scaling(config: Config, facts: Facts) -> tuple[Float64, Float64]:
    """Return the means and the deviations of the model's inputs, and then of real targets."""
    count = len(facts.columns)
    parts = [facts.inputs]
    if config.task == "regression":
        count += math.prod(facts.target_shape or ())
        parts.append(facts.targets)
    if config.data.standardize == "none":
        return np.zeros(count), np.ones(count)
    means = np.concatenate([part.mean for part in parts if part is not None])
    deviations = np.concatenate([part.deviation() for part in parts if part is not None])
    return means, np.where(deviations > 0, deviations, 1.0)


def parse_evaluation(config: Config, facts: Facts, rows: int, reply: bytes) -> EvaluationSums:
    """Return the sums that the built-in task would have computed of a board's held-out rows.

    Args:
        config: the configuration.
        facts: the summary of all nodes' data.
        rows: the number of the board's held-out rows.
        reply: its reply to `EVALUATE`.

    Raises:
        PayloadError: if the reply is malformed.
    """
    loss = float(vector_from_bytes(reply[:4], 1)[0])
    convert = _convert_confusion if config.task == "classification" else _convert_errors
    with np.errstate(all="ignore"):
        sums, baseline = convert(config, facts, rows, reply[4:])
        sums |= {"examples": np.array(float(rows)), "loss": np.array(loss)}
        worst = _compute_metric(config.evaluate.metric, sums)
    if not all(np.isfinite(vector).all() and (vector >= 0).all() for vector in baseline.values()):
        baseline = {}
    if baseline:
        baseline["examples"] = np.array([float(rows)])
    return EvaluationSums(sums, worst, baseline, {"samples": rows})


def _convert_confusion(
    config: Config, facts: Facts, rows: int, data: bytes
) -> tuple[dict[str, Float64], dict[str, Float64]]:
    counts = view_finite_vector(data, facts.classes**2).astype(np.float64)
    if counts.sum() != rows or (counts < 0).any():
        raise PayloadError("a confusion matrix that does not count its held-out rows")
    matrix = counts.reshape(facts.classes, -1)
    baseline = {"targets": matrix.sum(1), "hits": matrix.diagonal(), "confusion": counts}
    return {"accuracy": np.array(matrix.trace())}, baseline


def _convert_errors(
    config: Config, facts: Facts, rows: int, data: bytes
) -> tuple[dict[str, Float64], dict[str, Float64]]:
    """Convert sums of standardized values, which single precision can hold, to the task's."""
    inputs = len(facts.columns)
    width = math.prod(facts.target_shape or ()) if config.task == "regression" else inputs
    vectors = vector_from_bytes(data, 5 * width).astype(np.float64).reshape(5, width)
    squared, absolute, magnitudes, mean, m2 = vectors
    if config.task == "reconstruction":
        baseline = {
            "zero_squared": np.array([(m2 + rows * mean**2).mean()]),
            "zero_absolute": np.array([magnitudes.mean()]),
        }
        sums = {"mse": np.array(squared.mean()), "mae": np.array(absolute.mean())}
        return sums, {} if config.data.standardize == "none" else baseline
    offset, unit = (part[inputs:] for part in compute_scaling(config, facts))
    mean = mean * unit + offset
    sums = {
        "mse": np.array((squared * unit**2).mean()),
        "mae": np.array((absolute * unit).mean()),
        "errors": squared * unit**2,
        "values": rows * mean,
        "squares": m2 * unit**2 + rows * mean**2,
    }
    return sums, {}


def _compute_metric(name: str, sums: dict[str, Float64]) -> float:
    """Return a metric of one board, by which the worst device is found; NaN if it has none."""
    if name == "r2" and "errors" in sums:
        variation = sums["squares"] - sums["values"] ** 2 / sums["examples"]
        variation[variation <= 1e-13 * sums["squares"]] = math.nan  # equal targets
        return float((1 - sums["errors"] / variation).mean())
    return (
        float(sums[name] / sums["examples"]) if name in sums and not sums[name].ndim else math.nan
    )
