"""Fractions in arrays that are integers in the first model, such as an intercept that begins at 0.

The schema keeps the first dtype, so these arrays are rounded. They are also sent as they are, in
two keys of the ConfigRecord.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord

from hierfl.flower.compression.arrays import NUMPY_STYPE


def list_fractions(arrays: ArrayRecord, cast: ArrayRecord) -> dict[str, Any]:
    """Return the record's entries for the arrays that a cast to integers has changed, or {}."""
    names = [
        name
        for name, cast_array in cast.items()
        if np.dtype(cast_array.dtype).kind in "iub"
        and not np.array_equal(cast_array.numpy(), arrays[name].numpy())
    ]
    if not names:
        return {}
    return {"fraction_names": names, "fractions": [arrays[name].data for name in names]}


def restore_fractions(arrays: ArrayRecord, record: Any) -> ArrayRecord:
    """Put the arrays of `list_fractions` from a record into `arrays`, and return `arrays`.

    Raises:
        ValueError: if the record is malformed.
    """
    try:
        for name, data in zip(
            record.get("fraction_names", []), record.get("fractions", []), strict=True
        ):
            if name in arrays:
                arrays[name] = Array(Array("", (), NUMPY_STYPE, data).numpy())
    except (TypeError, EOFError) as error:
        raise ValueError(f"malformed fractions: {error}") from None
    return arrays
