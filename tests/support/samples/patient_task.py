"""A task whose evaluation waits until the file in the environment variable EVALUATE is there."""

from __future__ import annotations

import os
import threading
import time
from pathlib import Path
from typing import Any

from torch import nn

from hierfl.learning.data.samples import Batch
from hierfl.learning.training.tasks import Classification


class Patient(Classification):
    """Classification that is evaluated late."""

    def metrics(self, model: nn.Module, batch: Batch) -> dict[str, Any]:
        """See `Task.metrics`."""
        if not threading.current_thread().name.startswith("evaluation"):  # a trial
            return super().metrics(model, batch)
        end = time.monotonic() + 60
        while not Path(os.environ["EVALUATE"]).exists() and time.monotonic() < end:
            time.sleep(0.05)
        return super().metrics(model, batch)
