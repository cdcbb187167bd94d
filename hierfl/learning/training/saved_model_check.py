"""Checks at the end of a run that a model which is built anew and loaded gives the same metrics.

This finds state that no comparison of attributes reaches, such as that of a closure.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from copy import copy

import numpy as np

from hierfl.config import Config
from hierfl.datastats.facts import Facts
from hierfl.learning.data.samples import SampleSet
from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.models.state_snapshot import StateSnapshot
from hierfl.learning.training.evaluation import try_metrics
from hierfl.learning.training.tasks import Task
from hierfl.protocol.model_warnings import OWN_LOOP_HINT

log = logging.getLogger(__name__)

MAX_REBUILT_BYTES = 1 << 27
"""A model with larger parameters is not built a second time: it might not fit into the memory."""

DIFFERENT_MODEL_WARNING = (
    "the saved model gives other metrics than the one that was trained and evaluated, which has "
    f"state beyond its trained parameters and persistent buffers. {OWN_LOOP_HINT}"
)


class SavedModelCheck:
    """Compares a node's model with a new one that has only what the run saves.

    Args:
        task: the node's task, before any training.
        build: `build_flat_model`.
    """

    def __init__(self, task: Task, build: Callable[[Config, Task, Facts], FlatModel]) -> None:
        self._task = task
        self._initial_task = copy(task)
        self._build = build

    def list_warnings(self, model: FlatModel, samples: SampleSet) -> list[str]:
        """Return a warning if the two models' metrics differ on a few prepared samples."""
        if (
            sum(one.numel() * one.element_size() for one in model.module.parameters())
            > MAX_REBUILT_BYTES
        ):
            return []
        # A `build` that returns the same module again may initialize it anew.
        snapshot = StateSnapshot({"": model.module}, MAX_REBUILT_BYTES)
        try:
            # Before the build, which may reset what the user's module holds.
            evaluated, repeated = (try_metrics(self._task, model, samples)[1] for _ in range(2))
            saved = try_metrics(self._initial_task, self._rebuild_model(model), samples)[1]
        except Exception as error:  # the user's code need not work twice, or on training samples
            log.info("the saved model is not checked: %s", error)
            return []
        finally:
            snapshot.restore(is_thorough=True)
        for name, value in evaluated.items():
            others = [metrics.get(name, value) for metrics in (repeated, saved)]
            is_repeatable = others[0] == value  # unlike a measured time
            if is_repeatable and not np.isclose(others[1], value, rtol=1e-3, atol=1e-6):
                log.info("%s is %g for the saved model, and was %g", name, others[1], value)
                return [DIFFERENT_MODEL_WARNING]
        return []

    def _rebuild_model(self, model: FlatModel) -> FlatModel:
        task = self._initial_task
        rebuilt = self._build(task.config, task, task.facts)
        rebuilt.weights[:] = model.weights
        rebuilt.set_buffers(model.buffers())
        rebuilt.set_personal(model.personal())
        # The user's class may convert its tensors on their way to the file, or back.
        rebuilt.module.load_state_dict(rebuilt.module.state_dict(), strict=False)
        rebuilt.threads = model.threads
        if model.device.type != "cpu":
            rebuilt.to(model.device)
        return rebuilt
