"""The sums for trivial baselines and the confusion matrix, which accompany an evaluation.

These sums are kept apart from the sums of a task, so that users' `compute` methods never see them.
Each sum is a float64 vector. For c classes and v target values per sample, they are:

- `examples` [1]: the number of samples that the sums cover.
- `targets` [c]: the number of targets of each class; `hits` [c]: the correctly predicted ones.
- `confusion` [c * c]: the counts by true class (row) and predicted class (column).
- `predictions` [c]: how often each class was predicted, if they are too many for `confusion`.
- `last_squared` [v], `last_absolute` [v]: the errors of repeating a window's last target.
- `day_squared` [v], `day_absolute` [v]: the errors of repeating the latest known target at the same
  time of day, or else the last target; `day_counts` [2]: the number of samples that these errors
  cover, and the number of samples that have such an earlier target.
- `zero_squared` [1], `zero_absolute` [1]: the errors of reconstructing standardized inputs as 0.

With `secure-sum`, the sums are masked; with differential privacy, none of the sums leaves a device.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping

import numpy as np
import numpy.typing as npt

from hierfl.errors import PayloadError

BaselineSums = Mapping[str, npt.NDArray[np.float64]]

MAX_COUNTED_CLASSES = 1000
"""The most classes for which counts are sent; with more, there is no baseline and no recall."""

MAX_CONFUSION_CLASSES = 50
"""The most classes for which there is a confusion matrix, whose size grows with their square."""

_FIXED_LENGTHS = {"examples": 1, "day_counts": 2, "zero_squared": 1, "zero_absolute": 1}


def encode_baseline_sums(sums: BaselineSums) -> str:
    """Return the sums from which trivial baselines and the confusion matrix are computed, as JSON.

    Whole numbers have no decimal point, so that a small count takes two bytes.
    """
    lists = {
        name: [int(value) if value.is_integer() else value for value in vector.tolist()]
        for name, vector in sums.items()
    }
    return json.dumps(lists, separators=(",", ":"), sort_keys=True)


def decode_baseline_sums(text: str) -> BaselineSums:
    """Parse and check the JSON with the sums for trivial baselines and the confusion matrix.

    Raises:
        PayloadError: if the text is malformed.
    """
    try:
        sums = {name: np.array(values, np.float64) for name, values in json.loads(text).items()}
    except (ValueError, TypeError, AttributeError, OverflowError, RecursionError):
        raise PayloadError("baseline sums that are malformed") from None
    for name, vector in sums.items():
        has_valid_shape = vector.ndim == 1 and len(vector) == _FIXED_LENGTHS.get(name, len(vector))
        if not (has_valid_shape and len(vector) and (vector >= 0).all()):
            raise PayloadError(f"the baseline sum {name[:40]!r} is invalid")
    return sums


def merge_baseline_sums(parts: Iterable[BaselineSums]) -> BaselineSums:
    """Add up the children's sums for trivial baselines.

    A child whose sums have other lengths is left out, which shows in `examples`.
    """
    total: dict[str, npt.NDArray[np.float64]] = {}
    for part in parts:
        if all(total[name].shape == part[name].shape for name in part.keys() & total.keys()):
            for name, vector in part.items():
                total[name] = total.get(name, 0.0) + vector
    return total
