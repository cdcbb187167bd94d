"""Shows which rows of a table are in each window."""

from __future__ import annotations

from hierfl.config.data_section import Csv
from hierfl.learning.data.readers.csv_table import read_csv


def windows(folder, target="load", window=3, **keys):
    """Return the first feature of each window, followed by its target."""
    data = read_csv(Csv(target=target, **keys), folder, "values", window)
    inputs, targets = data.train.get_batch(slice(None))
    return [
        [int(row[0]) for row in rows] + [int(target)]
        for rows, target in zip(inputs.tolist(), targets.tolist(), strict=True)
    ]


def follow(values):
    return all(values[i] + 1 == values[i + 1] for i in range(len(values) - 1))
