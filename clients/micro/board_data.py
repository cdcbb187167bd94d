"""Asks a board about its rows, and converts the board's sums to a device's data summary."""

from __future__ import annotations

import hashlib
import struct
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from hierfl.clients.micro.frames import BoardRequest, MessageKind, MissingFlags
from hierfl.clients.micro.held_out_blocks import (
    MAX_RANGES,
    RowNumbers,
    choose_blocks,
    estimate_gap,
)
from hierfl.config import Config
from hierfl.config.boards import list_target_columns
from hierfl.datastats.facts import MAX_NAME_CHARS, Facts, FeatureMoments
from hierfl.datastats.name_matching import (
    ABSENT_COLUMN,
    INDICATOR_SUFFIX,
    deduplicate_class_names,
    match_column_names,
    normalize_class_name,
    normalize_nfc,
)
from hierfl.errors import DataError, PayloadError
from hierfl.limits import MAX_BOARD_WIDTH
from hierfl.planning.boards import WINDOW_STATISTICS, count_values_per_feature
from hierfl.protocol.group_kinds import GroupKind
from hierfl.protocol.vectors import vector_from_bytes
from hierfl.tables.cells import parse_class_label
from hierfl.units import join_names

_SUMMARIZE_HEADER = struct.Struct("<IHBBHI")
_SUMMARY_HEADER = struct.Struct("<6I")
_COUNTS = struct.Struct("<II")
_ABSENT_POSITION = 0xFFFF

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
        held_out: the number of held-out samples.
        labels: the classes in the order of the board's own numbers for them.
        digest: a hash that is equal for boards with the same rows.
        warnings: what the user should know about the rows.
        split: what is held out.
    """

    facts: Facts
    held_out: int
    labels: tuple[str, ...]
    digest: bytes
    warnings: tuple[str, ...]
    split: GroupKind = "samples"


@dataclass(frozen=True)
class _SampleSummary:
    """What a board has replied about its samples.

    `moments` has the moments of the features, and then the moments of the targets.
    """

    training: int
    held_out: int
    moments: FeatureMoments
    labels: tuple[str, ...]
    reply: bytes
    class_counts: tuple[int, ...] = ()
    split: GroupKind = "samples"
    warnings: tuple[str, ...] = ()


def summarize_board_data(config: Config, request: BoardRequest, tag: int = 0) -> BoardData:
    """Let a board read its rows and hold some out; return their summary.

    Args:
        config: the configuration.
        request: sends a request to the board, and returns the reply.
        tag: 32 bits that stand for the run; a board reads its rows only once for each tag.

    Raises:
        DataError: if the rows cannot be used.
        PayloadError: if a reply is malformed.
    """
    cells = request(MessageKind.COLUMNS, b"").decode(errors="replace").split("\n")
    names = [normalize_nfc(name) for name in cells]
    features, targets = _choose_columns(config, names)
    columns = [*features, *targets]
    positions = _find_columns(config, columns, names)
    summary = _summarize_in_blocks(config, request, len(features), positions, tag)
    if not summary.training:
        raise DataError("it has no rows to train on")
    warnings = [*summary.warnings, *_describe_coarse_columns(columns, summary.moments)]
    if config.data.validation and not summary.held_out:
        warnings.append("it has too few rows to hold out some for evaluation")
    facts = _make_facts(config, features, len(targets), summary)
    digest = hashlib.sha256(summary.reply).digest()
    return BoardData(facts, summary.held_out, summary.labels, digest, (*warnings,), summary.split)


def choose_missing_flags(config: Config) -> MissingFlags:
    """Return how a board's `predict` fills in missing features; it cannot look at later rows."""
    csv = config.data.dataset.csv
    assert csv is not None
    flags = MissingFlags(0)
    if csv.missing in ("previous", "linear", "previous-or-mean"):
        flags |= MissingFlags.REPEATS_LAST
    if csv.missing in ("mean", "previous-or-mean") and not config.data.window:
        flags |= MissingFlags.KEEPS_MISSING
    return flags


def _summarize_in_blocks(
    config: Config, request: BoardRequest, features: int, positions: list[int], tag: int
) -> _SampleSummary:
    has_classes = config.task == "classification"
    window = config.data.window or 0
    stride = config.data.stride or 1
    # As on other devices, a reconstruction learns no made-up values.
    flags = 0 if config.task == "reconstruction" else choose_missing_flags(config)
    csv = config.data.dataset.csv
    if csv is not None and csv.is_screened and not csv.real_values:
        flags |= MissingFlags.BLANKS_CODES
    body = _SUMMARIZE_HEADER.pack(tag, features, has_classes, flags, window, stride)
    reply = request(MessageKind.SUMMARIZE, body + struct.pack(f"<{len(positions)}H", *positions))

    inputs = features * count_values_per_feature(config)
    width = inputs + len(positions) - features
    start = _SUMMARY_HEADER.size + 4 * width
    end = start + 12 * width
    means, squares, changes = vector_from_bytes(reply[start:end], 3 * width).reshape(3, -1)
    samples, left_out, *numbers = _SUMMARY_HEADER.unpack_from(reply)
    missing = struct.unpack_from(f"<{width}I", reply, _SUMMARY_HEADER.size)
    if not samples:
        problem = "it has no rows to train on"
        if window:
            problem += f": a window needs {window}"
        raise DataError(problem)
    if not np.isfinite([means, squares, changes]).all():
        raise DataError("its rows have numbers whose squares are too large for float32")
    rows = RowNumbers(*numbers)
    is_log_wrong = not 0 <= rows.log_end - rows.log_first <= rows.log_end < 2**31
    if (squares < 0).any() or max(missing) > samples or is_log_wrong:
        raise PayloadError("an impossible summary of its rows")
    labels = _parse_labels(reply[end:]) if has_classes else ()
    moments = FeatureMoments(
        samples, tuple(means.tolist()), tuple(squares.tolist()), missing if any(missing) else ()
    )
    if window:
        moments = _compute_row_moments(moments, features)

    # Windows of one recording resemble each other however far apart they are.
    gap = 0 if window else estimate_gap(squares[:inputs], changes[:inputs])
    split = choose_blocks(config, rows, gap)
    if len(split.ranges) > MAX_RANGES:
        raise DataError("it has too many rows", "Give the board fewer files, or a larger log.")
    counts = request(
        MessageKind.SPLIT, b"".join(struct.pack("<IIB", *row_range) for row_range in split.ranges)
    )
    if len(counts) != _COUNTS.size + 4 * len(labels):
        raise PayloadError("counts of the wrong length")
    training, held_out, *by_class = struct.unpack(f"<{2 + len(labels)}I", counts)
    if training + held_out > samples or (labels and sum(by_class) != training):
        raise PayloadError("counts that do not add up")

    warnings = []
    if left_out:
        warnings.append(
            f"{left_out:,} of its rows are left out, since they lack a number or a class"
        )
    if held_out and split.is_gap_short:
        warnings.append(
            "its held-out rows resemble its training rows, so the score may be optimistic: test "
            "later rows with `hierfl evaluate`"
        )
    if unlearnt := [
        repr(label) for label, count in zip(labels, by_class, strict=True) if not count
    ]:
        warnings.append(f"it has no training samples of {join_names(unlearnt)}")
    return _SampleSummary(
        training, held_out, moments, labels, reply, (*by_class,), split.kind, (*warnings,)
    )


def _compute_row_moments(statistics: FeatureMoments, features: int) -> FeatureMoments:
    """Return the moments of the rows' columns, given the moments of the windows' statistics.

    A column's variance is the variance of the windows' means plus the mean of the windows'
    variances. The targets' moments stay unchanged.
    """
    end = WINDOW_STATISTICS * features
    means = statistics.at(range(0, end, WINDOW_STATISTICS))
    deviations = statistics.at(range(1, end, WINDOW_STATISTICS))
    m2 = np.add(means.m2, deviations.m2) + statistics.count * np.square(deviations.mean)
    return FeatureMoments(
        statistics.count, means.mean + statistics.mean[end:], (*m2.tolist(), *statistics.m2[end:])
    )


def _make_facts(
    config: Config, features: list[str], targets: int, summary: _SampleSummary
) -> Facts:
    csv = config.data.dataset.csv
    assert csv is not None
    moments = _remove_rounding_variance(summary.moments)
    incomplete = [name for name, count in zip(features, moments.missing, strict=False) if count]
    indicators = [name + INDICATOR_SUFFIX for name in incomplete if csv.missing == "mean"]
    columns = (*features, *indicators)
    inputs = moments.at([*range(len(features)), *[ABSENT_COLUMN] * len(indicators)])
    if window := config.data.window:  # other devices count each row of each window
        m2 = tuple(window * value for value in inputs.m2)
        inputs = FeatureMoments(window * inputs.count, inputs.mean, m2)
    target_moments = replace(moments, missing=()).at(range(len(features), len(moments.mean)))
    labels = tuple(deduplicate_class_names(summary.labels))
    counts = Counter[str]()
    for label, count in zip(summary.labels, summary.class_counts, strict=False):
        counts[normalize_class_name(label)] += count
    return Facts(
        summary.training,
        shape=(window, len(columns)) if window else (len(columns),),
        dtype="float32",
        columns=columns,
        labels=labels,
        target_shape={0: None, 1: ()}.get(targets, (targets,)),
        inputs=None if config.data.standardize == "none" else inputs,
        targets=target_moments if config.task == "regression" else None,
        counts=tuple(
            counts[normalize_class_name(label)] for label in labels if config.loss.balance
        ),
        local_counts={label: counts[normalize_class_name(label)] for label in labels},
    )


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
    return replace(moments, mean=tuple(means.tolist()), m2=tuple(squares.tolist()))


def _choose_columns(config: Config, names: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the names of the features and of the targets that the task learns."""
    csv = config.data.dataset.csv
    assert csv is not None
    targets = [*list_target_columns(csv)]
    others = [*targets, *(csv.series or ()), *filter(None, [csv.anomaly_label])]
    excluded = match_column_names(others, names)
    present = [
        name
        for position, name in enumerate(names)
        if position not in excluded and name and not name.startswith("Unnamed: ")
    ]
    optional = csv.optional or ()
    places = zip(optional, match_column_names(optional, names), strict=True)
    default_features = sorted([*present, *(name for name, at in places if at == ABSENT_COLUMN)])
    features = [normalize_nfc(name) for name in csv.features or default_features]
    if not 0 < len(features) <= MAX_BOARD_WIDTH:
        raise DataError(f"it has {len(features)} features; a board has 1 to {MAX_BOARD_WIDTH}")
    if any(len(name) > MAX_NAME_CHARS or names.count(name) > 1 for name in features + targets):
        raise DataError("the name of a column occurs twice, or is too long")
    if config.task == "classification" and len(targets) > 1:
        raise DataError(f"data.dataset.csv.target has {len(targets)} columns; classes need one")
    return features, [] if config.task == "reconstruction" else targets


def _find_columns(config: Config, wanted: Sequence[str], names: Sequence[str]) -> list[int]:
    csv = config.data.dataset.csv
    assert csv is not None
    positions = match_column_names(wanted, names)
    for at in match_column_names(csv.optional or (), wanted):
        if at != ABSENT_COLUMN and positions[at] == ABSENT_COLUMN:
            positions[at] = _ABSENT_POSITION
    if ABSENT_COLUMN in positions:
        raise DataError(
            f"its rows have no column {wanted[positions.index(ABSENT_COLUMN)]!r}",
            "The first line must name the columns, with commas between them.",
        )
    return positions


def _parse_labels(data: bytes) -> tuple[str, ...]:
    labels = [parse_class_label(cell) or "" for cell in data.decode(errors="replace").split("\n")]
    if not all(0 < len(label) <= MAX_NAME_CHARS for label in labels):
        raise DataError("a row's class is missing, too long, or a number that is not whole")
    return tuple(labels)
