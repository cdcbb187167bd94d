"""Reads a board's files with the reader of other devices, which needs PyTorch."""

from __future__ import annotations

import csv
import io
from collections.abc import Iterator
from contextlib import suppress
from itertools import zip_longest
from pathlib import Path

import numpy as np

from hierfl.config import Config
from hierfl.config.boards import list_target_columns
from hierfl.datastats.name_matching import INDICATOR_SUFFIX
from hierfl.datastats.profile import measure_time_step
from hierfl.errors import DataError
from hierfl.learning.data.readers.base import ReadRequest
from hierfl.learning.data.readers.csv_table import CsvReader
from hierfl.learning.data.samples import WindowSamples, as_samples
from hierfl.learning.data.types import Data, TargetKind
from hierfl.units import join_names

_TARGET_KINDS: dict[str, TargetKind] = {"classification": "classes", "regression": "values"}


def convert_to_plain_rows(config: Config, name: str) -> str:
    """Return CSV from which a board makes the samples that the reader makes of its files.

    The line of names is repeated wherever a series begins.

    Raises:
        DataError: if the files cannot be read, or a feature has words.
    """
    settings = config.data.dataset.csv
    assert settings is not None
    data = _read_files(config, name)
    if data.categories:
        raise DataError(
            f"a board reads only numbers, and there are words in {join_names([*data.categories])}",
            "Name the other columns in data.dataset.csv.features.",
        )
    samples = as_samples(data.train)
    batch = (samples.rows if isinstance(samples, WindowSamples) else samples).get_batch(slice(None))
    inputs, *targets = batch if isinstance(batch, tuple | list) else [batch]
    names = [column for column in data.columns if not column.endswith(INDICATOR_SUFFIX)]
    features = inputs.numpy()[:, : len(names)]
    columns = [*features.T]
    if config.task != "reconstruction":
        names += list_target_columns(settings)
        values = targets[0].numpy().reshape(len(features), -1)
        columns += [*(np.array(data.labels, object)[values] if data.labels else values).T]
    if isinstance(samples, WindowSamples):
        series = [*_find_window_series(samples, config.data.stride or 1)]
        if settings.class_from:
            series = _alternate_classes(series, columns[-1])
    else:  # a cell that is still missing has no earlier value in its series
        begins = np.isnan(features).any(1) & settings.fills_from_series
        series = np.split(np.arange(len(features)), np.flatnonzero(begins[1:]) + 1)
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    for rows in series:
        writer.writerow(names)
        writer.writerows(zip(*(map(str, column[rows]) for column in columns), strict=True))
    return text.getvalue()


def measure_period_s(config: Config, name: str) -> float | None:
    """Return the usual seconds between a board's rows; None if no column of times tells them.

    If the board's files cannot be read on this machine, another device's files are measured.
    """
    for device in dict.fromkeys((name, *config.tree.devices)):
        with suppress(DataError):
            data = _read_files(config, device)
            if isinstance(data.train, WindowSamples):
                steps = [recording.step for recording in data.train.recordings if recording.step]
                return float(np.median(steps)) if steps else None
            times = data.origins.parse_times() if data.origins else None
            return None if times is None else measure_time_step(times)
    return None


def _read_files(config: Config, name: str) -> Data:
    settings = config.data.dataset.csv
    assert settings is not None
    request = ReadRequest(
        config.data_root(name) or Path(),
        _TARGET_KINDS.get(config.task, "none"),
        device=name,
        window=config.data.window,
        max_damaged_share=config.data.max_damaged_share,
        stride=config.data.stride,
        horizon=config.data.horizon,
    )
    missing = settings.missing or "drop"  # as a board does
    return CsvReader(settings.model_copy(update={"missing": missing})).read(request)


def _find_window_series(windows: WindowSamples, stride: int) -> Iterator[np.ndarray]:
    """Yield the row numbers of each unbroken series of windows.

    The windows of a series belong to one recording, and follow each other at the stride.
    """
    ends = windows.ends.numpy()
    is_border = (np.diff(ends) != stride) | (np.diff(windows.find_recordings()) != 0)
    for run in np.split(ends, np.flatnonzero(is_border) + 1):
        yield np.arange(run[0] - windows.length, run[-1])


def _alternate_classes(series: list[np.ndarray], classes: np.ndarray) -> list[np.ndarray]:
    """Return the recordings in an order in which the classes take turns.

    If a class's recordings were side by side, one held-out block could take the whole class.
    """
    by_class: dict[str, list[np.ndarray]] = {}
    for rows in series:
        by_class.setdefault(classes[rows[0]], []).append(rows)
    return [rows for turn in zip_longest(*by_class.values()) for rows in turn if rows is not None]
