"""Finds out whether a model evaluates a few samples as before, after something has changed."""

from __future__ import annotations

import logging

import torch

from hierfl.learning.data.samples import SampleSet
from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.models.state_snapshot import preserve_state
from hierfl.learning.runtime.seeding import seeded_rng
from hierfl.learning.runtime.user_code import OptionalTrial
from hierfl.learning.training.evaluation import (
    compute_metric_sums,
    compute_metrics,
    select_checked_samples,
)
from hierfl.learning.training.tasks import Task

log = logging.getLogger(__name__)

MAX_SUM_DIFFERENCE = 1e-3
"""The relative difference up to which two sums count as equal, since rounding can cause it."""


class TrialSums:
    """The loss and the sums of a task's `metrics` on a few prepared samples.

    The results of `compute` are not compared: it may read what the task has collected elsewhere.
    Sums that differ between two tries, such as a measured time, are left out.

    Raises:
        HierflError: if the samples cannot be evaluated.
    """

    def __init__(self, task: Task, model: FlatModel, samples: SampleSet) -> None:
        self._samples = select_checked_samples(samples)
        first = self._compute_sums(task, model)
        second = self._compute_sums(task, model)
        self._sums = {
            name: value
            for name, value in first.items()
            if name in second and value.equal(second[name])
        }

    def differ_in(self, task: Task, model: FlatModel, counts_loss: bool = True) -> bool:
        """Return whether a task and a model, as they are now, give other sums than before."""
        sums = self._compute_sums(task, model)
        if not counts_loss:
            sums.pop("loss", None)
        for name, former in self._sums.items():
            value = sums.get(name, former)
            if value.shape != former.shape or not value.allclose(
                former, rtol=MAX_SUM_DIFFERENCE, atol=1e-6
            ):
                log.info("the sum %r of a few samples differs", name)
                return True
        return False

    def _compute_sums(self, task: Task, model: FlatModel) -> dict[str, torch.Tensor]:
        changed = {*model.changed_by_evaluation}
        try:
            with seeded_rng(0), preserve_state(None, task):
                sums = compute_metric_sums(task, model, self._samples)
                # It may empty a global list of predictions, which the next evaluation would count.
                with OptionalTrial("compute"):
                    compute_metrics(task, {name: total.clone() for name, total in sums.items()})
                return sums
        finally:
            model.changed_by_evaluation = changed  # only a run's own evaluations count
