"""Gives each window of a labelled recording one class, which all rows of the window share.

In activity recognition, a window is classified by its own rows, instead of predicting a later row.
The class comes from a column, and a series is then cut wherever that column changes, or from the
folder or the name of the window's file.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import chain

import numpy as np
import torch

from hierfl.learning.data.readers.base import ReadRequest
from hierfl.learning.data.readers.file_classes import number_file_classes
from hierfl.learning.data.samples import WindowSamples
from hierfl.learning.data.types import Data
from hierfl.tables.csv_file import CSV_KEY


def split_at_class_changes(
    lengths: Sequence[Sequence[int]], classes: np.ndarray
) -> list[list[int]]:
    """Return each series' part lengths, with a new part wherever the rows' class changes."""
    changes = np.flatnonzero(np.diff(classes)) + 1
    borders = np.union1d(np.cumsum([0, *chain(*lengths)]), changes)
    series_ends = np.searchsorted(borders, np.cumsum([sum(parts) for parts in lengths]))
    return [parts.tolist() for parts in np.split(np.diff(borders), series_ends[:-1])]


def add_file_classes(data: Data, class_from: str, request: ReadRequest) -> Data:
    """Return data in which each window has its file's class as target; see `parse_file_class`.

    The windows in `data` have no targets yet.

    Raises:
        DataError: if a file has no class.
    """
    splits: list[WindowSamples] = [split for split in (data.train, data.test) if split is not None]
    files = [recording.file for split in splits for recording in split.recordings]
    classes, labels = number_file_classes(files, class_from, request, CSV_KEY)

    def add_classes(windows: WindowSamples) -> WindowSamples:
        numbers = [classes[recording.file] for recording in windows.recordings]
        counts = [recording.rows for recording in windows.recordings]
        return windows.with_classes(torch.from_numpy(np.repeat(numbers, counts)))

    test = None if data.test is None else add_classes(data.test)
    return replace(data, train=add_classes(data.train), test=test, labels=labels)
