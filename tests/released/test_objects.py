"""The objects that each release has pickled compute what they did; see store_objects.py."""

from __future__ import annotations

import pickle
import warnings
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

import pytest

RELEASES = sorted(file.parent for file in Path(__file__).parent.glob("*/objects.pickle"))


def check_objects(release: Path) -> int:
    import torch

    warnings.simplefilter("ignore", FutureWarning)
    objects = pickle.loads((release / "objects.pickle").read_bytes())
    for name, (stored, use, expected) in objects.items():
        close = [pytest.approx(x, 1e-4, 1e-5) if isinstance(x, float) else x for x in expected]
        for candidate in (stored, pickle.loads(pickle.dumps(stored))):
            found = eval(use, {"torch": torch, "it": candidate})
            assert found == close, (release.name, name, found)
    return len(objects)


@pytest.mark.medium
def test_pickled_objects_compute_what_they_did() -> None:
    """If an attribute is missing, add it to `hierfl.compat.pickles`.

    In a new process: a former name warns only once, and other tests expect that warning.
    """
    with ProcessPoolExecutor(1, get_context("spawn")) as process:
        assert min(process.map(check_objects, RELEASES)) > 0
