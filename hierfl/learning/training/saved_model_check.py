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
from hierfl.learning.runtime.seeding import seeded_rng
from hierfl.learning.training.evaluation import try_metrics
from hierfl.learning.training.tasks import Task
from hierfl.protocol.model_warnings import OWN_LOOP_HINT
from hierfl.units import join_names

log = logging.getLogger(__name__)

MAX_REBUILT_BYTES = 1 << 27
"""A model with larger parameters is not built a second time: it might not fit into the memory."""

DIFFERENT_MODEL_WARNING = (
    "the saved model gives other metrics than the one that was trained and evaluated, which has "
    f"state beyond its trained parameters and persistent buffers. {OWN_LOOP_HINT}"
)

RANDOM_MODEL_WARNING = (
    "the saved file lacks {}, and gives other metrics in a model that is built with another seed: "
    "keep random tensors in persistent buffers and layers in an nn.ModuleList, or load the run "
    "with hierfl.load_model"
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
        # A `build` that returns the same module again may initialize it anew. The generators'
        # lock keeps out other nodes of the process, whose models may share a layer.
        with seeded_rng(0):
            snapshot = StateSnapshot({"": model.module}, MAX_REBUILT_BYTES)
        try:
            return self._compare_models(model, samples, snapshot.list_tensor_names())
        except Exception as error:  # the user's code need not work twice, or on training samples
            log.info("the saved model is not checked: %s", error)
            return []
        finally:
            with seeded_rng(0):
                snapshot.restore(is_thorough=True)

    def _compare_models(self, model: FlatModel, samples: SampleSet, names: list[str]) -> list[str]:
        # Before the build, which may reset what the user's module holds.
        evaluated, repeated = (try_metrics(self._task, model, samples)[1] for _ in range(2))

        def differs(task: Task, other: FlatModel) -> bool:
            other.threads = model.threads
            if model.device.type != "cpu":
                other.to(model.device)
            saved = try_metrics(task, other, samples)[1]
            for name, value in evaluated.items():
                is_repeatable = repeated.get(name, value) == value  # unlike a measured time
                is_close = np.isclose(saved.get(name, value), value, rtol=1e-3, atol=1e-6)
                if is_repeatable and not is_close:
                    log.info("%s is %g for the saved model, and was %g", name, saved[name], value)
                    return True
            return False

        if differs(self._initial_task, self._rebuild_model(model)):
            return [DIFFERENT_MODEL_WARNING]
        state = model.module.state_dict()
        if unsaved := [name for name in dict.fromkeys(names) if name not in state]:
            task = copy(self._initial_task)
            task.config = task.config.model_copy(update={"seed": task.config.seed + 1})
            reseeded = self._build(task.config, task, task.facts)
            reseeded.module.load_state_dict(state, strict=False)
            if differs(task, reseeded):
                return [RANDOM_MODEL_WARNING.format(join_names(unsaved, 4))]
        return []

    def _rebuild_model(self, model: FlatModel) -> FlatModel:
        task = self._initial_task
        rebuilt = self._build(task.config, task, task.facts)
        rebuilt.weights[:] = model.weights
        rebuilt.set_buffers(model.buffers())
        rebuilt.set_personal(model.personal())
        # The user's class may convert its tensors on their way to the file, or back.
        rebuilt.module.load_state_dict(rebuilt.module.state_dict(), strict=False)
        return rebuilt
