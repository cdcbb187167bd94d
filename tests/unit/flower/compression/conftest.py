import logging

import pytest

from hierfl.link.flower_compat import ensure_task_identity


@pytest.fixture(autouse=True)
def _quiet_flower(monkeypatch):
    ensure_task_identity(1)
    monkeypatch.setattr(logging.getLogger("flwr"), "disabled", True)
