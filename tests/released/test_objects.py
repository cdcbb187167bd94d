"""The objects that each release has pickled compute what they did; see store_objects.py."""

from __future__ import annotations

import pickle
from pathlib import Path

import pytest
import torch

from tests.released.history import COMMITS

HERE = Path(__file__).parent


@pytest.mark.parametrize("commit", COMMITS)
def test_pickled_objects_compute_what_they_did(commit: str) -> None:
    """If a name or an attribute is missing, add it to `hierfl.migrate`."""
    objects = pickle.loads((HERE / commit / "objects.pickle").read_bytes())
    assert objects
    for name, (stored, use, expected) in objects.items():
        # A configuration is written with today's name of this key.
        expression = use.replace("'most_examples' in", "'max_examples' in")
        close = [pytest.approx(x, 1e-4, 1e-5) if isinstance(x, float) else x for x in expected]
        for candidate in (stored, pickle.loads(pickle.dumps(stored))):
            assert eval(expression, {"torch": torch, "it": candidate}) == close, name
