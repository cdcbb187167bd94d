"""The sizes of the buffer and the files that the C library needs; they follow its allocations."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

from hierfl.clients.micro.alarms import MAX_HIGHEST_SCORES
from hierfl.clients.micro.held_out_blocks import MAX_RANGES
from hierfl.clients.micro.trainer import WEIGHTS_PER_FRAME
from hierfl.config import Config
from hierfl.config.boards import list_target_columns
from hierfl.datastats.facts import Facts
from hierfl.planning.boards import count_values_per_feature, list_layer_sizes, make_layout

ZERO_SIGN_BYTES = 512


@dataclass(frozen=True)
class LibrarySizes:
    """Upper bounds, in bytes, on the C library's buffer and files.

    Attributes:
        buffer: the stored model and a whole run beside it, without `HIERFL_STRUCTURE_BYTES`.
        model_file: each of the two files of models.
        round_file: each of the three files of rounds.
        summary_file: the file of the samples' summary.
        sample: each sample in the file of samples.
    """

    buffer: int
    model_file: int
    round_file: int
    summary_file: int
    sample: int


def compute_library_sizes(
    config: Config, features: Sequence[str], labels: Sequence[str]
) -> LibrarySizes:
    """Return sizes that suffice for the given number and name lengths of features and classes."""
    csv = config.data.dataset.csv
    assert csv is not None
    targets = 0 if config.task == "reconstruction" else len(list_target_columns(csv))
    # With `missing: mean`, each feature may get an input that says whether it is missing.
    columns = (*features, *features) if csv.missing == "mean" else tuple(features)
    facts = Facts(1, columns=columns, labels=tuple(labels), target_shape=(targets,))
    sizes = list_layer_sizes(config, facts)
    inputs = sizes[0]
    outputs = sizes[-1]
    weights = 4 * make_layout(sizes).d
    signs = math.ceil(weights / 32)
    scales = 4 * sum(width + count + 1 for width, count in pairwise(sizes))
    values = 4 * (len(features) * count_values_per_feature(config) + targets)
    window = 4 * (config.data.window or 0)
    label_names = _count_json_bytes(labels)
    scaling = 8 * (inputs + outputs)
    alarm = _count_alarm_bytes(config, inputs)
    positions = _count_json_bytes([*range(inputs)]) + 3 * len(labels)
    if csv.missing == "mean":  # some are negative, and `sources` repeats them
        positions = 2 * (positions + len(features))
    first_line = 180 + 5 * len(sizes) + _count_json_bytes(features) + label_names + positions
    setup = first_line + scaling
    summary = 24 + 4 * values + label_names

    model = weights + 4 * sum(sizes) + 2 * inputs + scaling
    predictor = model + label_names + 6 * len(features) + window + values + alarm
    samples = values + 9 * MAX_RANGES
    trainer = model + first_line + weights + scales + signs + ZERO_SIGN_BYTES + 4 * sum(sizes)
    trainer += 6 * outputs
    largest_request = max(
        setup,
        4 * min(WEIGHTS_PER_FRAME, weights // 4),
        ZERO_SIGN_BYTES + 2 * signs + 2 * scales,
        4 * outputs * (outputs if labels else 7),
        2 * alarm + 4 * MAX_HIGHEST_SCORES if alarm else 0,
    )
    summarizing = max(summary + 7 * values + window * len(features), 9 * MAX_RANGES)
    run = samples + max(summarizing, trainer + largest_request)
    return LibrarySizes(
        buffer=predictor + run,
        model_file=16 + setup + weights + alarm,
        round_file=12 + 2 * weights + scales,
        summary_file=12 + summary,
        sample=4 + values,
    )


def _count_alarm_bytes(config: Config, inputs: int) -> int:
    if config.task != "reconstruction":
        return 0
    if config.evaluate.false_alarms is None:
        return 8
    return 4 * (2 + inputs + inputs * (inputs + 1) // 2)


def _count_json_bytes(items: Sequence[object]) -> int:
    return len(json.dumps([*items], separators=(",", ":"), ensure_ascii=False).encode())
