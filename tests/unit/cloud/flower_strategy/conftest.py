"""Lets the tests of this folder make Flower's messages, as the cloud does."""

import pytest

from hierfl.link.base_grid import DEFAULT_RUN_ID
from hierfl.link.flower_compat import ensure_task_identity


@pytest.fixture(autouse=True)
def task_identity() -> None:
    ensure_task_identity(DEFAULT_RUN_ID)
