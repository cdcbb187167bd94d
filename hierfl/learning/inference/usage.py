"""Finds out how a run's model can be applied to new data, so that advice fits the run."""

from __future__ import annotations

import sys
from operator import attrgetter
from typing import Literal

from hierfl.learning.runtime.user_code import accepts_any_keyword, is_user_reference
from hierfl.learning.training.tasks import Task, find_builtin_base, has_own_method, has_own_model
from hierfl.signatures import read_signature


def choose_python_usage(task: Task) -> Literal["predict", "model"] | None:
    """Return the method of `SavedModel` to advise; None if `hierfl predict` can apply the model."""
    if not _has_scores(task):
        return "model"
    return None if _reads_new_files(task) else "predict"


def _has_scores(task: Task) -> bool:
    """Return whether a task is known to give an output for each sample."""
    if has_own_method(task, "scores"):
        return True
    if find_builtin_base(task) is Task:
        return False
    if not has_own_method(task, "loss"):
        return True
    # Inherited scores call the model with the inputs alone, as its trial has done.
    shape = task.model_traits.output_shape
    return not has_own_model(task) or (
        shape is not None and task._accepts_output_shape(task.facts, shape)
    )


def _reads_new_files(task: Task) -> bool:
    """Return whether hierfl knows the format of new files, or can give the loader their path."""
    facts = task.facts
    data = task.config.data
    if facts.columns or facts.input_kind == "texts":
        return True
    if facts.encoding and facts.input_kind == "pixels":
        return True
    if has_own_method(task, "load"):
        return data.root is not None
    name = data.dataset.name
    if name is None or not is_user_reference(name):
        return True
    # The loader may exist only on the devices, so it is not imported for the sake of advice.
    module, _, attribute = name.partition(":")
    try:
        function = attrgetter(attribute)(sys.modules[module])
        parameters = read_signature(function).parameters
    except (KeyError, AttributeError, TypeError, ValueError):
        return data.root is not None
    # Without `data.root`, a loader has found its data in another way than by `node.root`.
    has_node = "node" in parameters or accepts_any_keyword(function)
    return "root" in parameters or (has_node and data.root is not None)
