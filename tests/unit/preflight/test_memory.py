"""How much memory a node's process needs, with the PyTorch that is installed here."""

from __future__ import annotations

import subprocess
import sys

import pytest

MEASURED = """
import hierfl.clients.main
from hierfl.process.resources import read_peak_memory as memory
"""
ESTIMATED = """
from hierfl.preflight.memory import estimate_process_memory
memory = lambda: estimate_process_memory("device")
"""


@pytest.mark.slow
def test_the_estimate_is_that_of_the_pytorch_of_here() -> None:
    measured, estimated = (
        int(subprocess.check_output([sys.executable, "-c", f"{code}\nprint(memory())"]))
        for code in (MEASURED, ESTIMATED)
    )
    assert estimated == pytest.approx(measured, rel=0.3)  # the first import also compiles
