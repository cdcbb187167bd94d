"""Hypothesis strategies for the contents of Flower's messages, and their exact comparison."""

from __future__ import annotations

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, MetricRecord, RecordDict
from hypothesis import strategies as st

TEXTS = st.text(st.characters(exclude_categories=["Cs"]), max_size=8)
FLOATS = st.floats(allow_nan=False)


def values(*kinds: st.SearchStrategy) -> st.SearchStrategy:
    return st.one_of(*kinds, *(st.lists(kind, max_size=4) for kind in kinds))


CONFIGS = st.dictionaries(
    TEXTS,
    values(st.integers(-(2**63), 2**63 - 1), FLOATS, TEXTS, st.binary(max_size=9), st.booleans())
    | st.integers(2**63, 2**64 - 1)
    | FLOATS.map(np.float64),
    max_size=5,
).map(ConfigRecord)
METRICS = st.dictionaries(TEXTS, values(st.integers(0, 99), FLOATS), max_size=4).map(MetricRecord)
ARRAYS = st.lists(
    st.lists(st.floats(width=32, allow_nan=False), max_size=5).map(
        lambda items: np.array(items, np.float32)
    ),
    max_size=3,
).map(ArrayRecord)

CONTENTS = st.one_of(
    st.dictionaries(TEXTS, CONFIGS, max_size=3),
    st.dictionaries(TEXTS, st.one_of(CONFIGS, METRICS, ARRAYS), max_size=3),
).map(RecordDict)


def typed(content: RecordDict) -> list[object]:
    """Return a content with the types that `==` does not tell apart."""
    return [
        (key, type(record), [(name, type(value), value) for name, value in record.items()])
        for key, record in content.items()
    ]
