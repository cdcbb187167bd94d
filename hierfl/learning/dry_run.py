"""Checks a configuration before a run: the partition, a device's batch, and learning rates."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from statistics import fmean

import numpy as np
import torch

from hierfl.config import CLOUD, Config
from hierfl.errors import DataError
from hierfl.learning.datasets import is_here
from hierfl.learning.evaluation import check_metrics, evaluates_at_devices, no_evaluation_data
from hierfl.learning.flat_model import FlatModel
from hierfl.learning.loaded import (
    Loaded,
    devices_here,
    is_built_in,
    known,
    load_data,
    remarks_on,
    share_out,
)
from hierfl.learning.model_file import start_from
from hierfl.learning.samples import Samples, known_targets
from hierfl.learning.setup import evaluation_samples, facts_for, make_trainer, model_for
from hierfl.learning.survey import labels_of
from hierfl.learning.trainer import Trainer
from hierfl.numerics.rng import generator
from hierfl.protocol.facts import Facts, merge

STEPS = 200
SECONDS = 3.0
"""A trial ends after so many steps, or seconds of the processor."""

WINDOW = 10
"""The losses of so many steps are averaged."""


@dataclass(frozen=True)
class Holding:
    """The samples of a device, for training and for evaluation.

    Attributes:
        samples: their number.
        classes: the number of samples of each class; empty if samples have none, or if all of them
            would have to be read for it.
    """

    samples: int
    classes: Mapping[str, int]


@dataclass(frozen=True)
class DryRun:
    """The result of a dry run.

    Attributes:
        model: the configuration's model.
        metrics: the bytes of an evaluation by a device; 0 if devices do not evaluate, or if it is
            not known yet.
        holdings: what each device holds whose data are on this machine.
        remarks: what is unusual about the data on this machine.
        trainer: that of the device with the fewest samples; None: no data are on this machine.
    """

    model: FlatModel
    metrics: int = 0
    holdings: Mapping[str, Holding] = field(default_factory=dict)
    trainer: Trainer | None = None
    remarks: Sequence[str] = ()


def dry_run(config: Config) -> DryRun:
    """Check as much of a configuration as is possible on this machine, and return its model.

    A built-in data set is partitioned, if it is on this machine. With the user's own data or code,
    the device with the fewest samples processes one batch. If each device has its own data, all
    data on this machine are read and merged. The file `start_from` is read, if it is there.

    Raises:
        HierflError: if the data, the model, the task or the partition is invalid.
    """
    checked = _try(config.model_copy(update={"device": "cpu"}))  # GPUs can be on other machines
    if config.start_from is not None:
        with suppress(DataError):  # the file is not on this machine
            start_from(checked.model, config.start_from)
    return checked


def _try(config: Config) -> DryRun:
    if _lacks_built_in_data(config):
        return DryRun(model_for(config, *facts_for(config)))
    cloud = load_data(config)  # none, if each device has its own and the cloud no folder
    if config.data.is_own:
        held = {name: load_data(config, name) for name in devices_here(config)}
        halves = {
            name: [half for half in (loaded.train, loaded.test) if half is not None]
            for name, loaded in held.items()
        }
        found = {name: known(loaded) for name, loaded in held.items()}
        facts = merge(found | ({CLOUD: cloud.facts} if cloud.facts else {}))
    else:
        whole = cloud.held()
        halves = {
            name: [whole.take(torch.from_numpy(share))]
            for name, share in share_out(config, cloud).items()
        }
        held, facts = dict.fromkeys(halves, cloud), known(cloud)
    holdings = {name: _holding(held[name], halves[name]) for name in held}
    remarks = remarks_on({**held, CLOUD: cloud}) if config.data.is_own else ()
    least = min(holdings, key=lambda name: holdings[name].samples)
    trainer = make_trainer(config, least, held[least], facts)
    metrics = _try_evaluation(config, trainer, cloud, held.values(), facts)
    return DryRun(trainer.model, metrics, holdings, trainer, remarks)


def _holding(loaded: Loaded, halves: Sequence[Samples]) -> Holding:
    """Count samples, and their classes if that is quick."""
    counts: Counter[str] = Counter()
    names, facts = loaded.data.labels, known(loaded)
    if facts.labels and not facts.target_shape:
        for half in halves:
            if half.reads and known_targets(half) is None:
                continue
            for label, count in zip(*np.unique(labels_of(half), return_counts=True), strict=True):
                counts[str(names[label]) if names else str(label)] += int(count)
    return Holding(sum(map(len, halves)), counts)


def _try_evaluation(
    config: Config, trainer: Trainer, cloud: Loaded, held: Iterable[Loaded], facts: Facts
) -> int:
    """Evaluate a trainer's model as the run would; return `DryRun.metrics`."""
    test = evaluation_samples(config, cloud, facts)
    elsewhere = config.data.is_own and config.data.root is not None
    if test is None and elsewhere and config.evaluate.at == "cloud":
        return 0  # the cloud's own data can be on another machine
    if not evaluates_at_devices(config, test):
        if test is not None:
            check_metrics(trainer.task, trainer.model, test, config.evaluate)
        return 0
    judge = next((loaded for loaded in held if loaded.test is not None), None)
    if judge is not None:  # the device with the fewest samples may hold out none
        trainer.test = evaluation_samples(config, judge, facts)
        trainer.check_metrics(config.evaluate)
    elif config.evaluate.compares:
        raise no_evaluation_data()
    return trainer.metrics_bytes


def _lacks_built_in_data(config: Config) -> bool:
    """Return whether a built-in data set, whose form is known, is not on this machine."""
    if not is_built_in(config):
        return False
    root = config.data_root(devices_here(config)[0] if config.data.is_own else CLOUD)
    there = root is None or root.is_dir()
    return not (there and is_here(str(config.data.dataset), root))


def loss_rises(trainer: Trainer, lr: float, momentum: float, steps: int = STEPS) -> bool:
    """Return whether the loss is higher after some steps of sign descent than before.

    A model's weights do not show what its loss does. That of a variational autoencoder, for
    example, contains an exponential of the model's output, and rises without end some hundred steps
    after the start if the rate is too high. The model is unchanged afterwards.

    Args:
        trainer: computes the gradients of a device.
        lr: the learning rate.
        momentum: see `algorithm.momentum`.
        steps: the largest number of steps.

    Raises:
        UserCodeError: if the user's code fails.
    """
    model = trainer.model
    weights, buffers = model.weights.copy(), model.buffers()
    mean, losses = np.zeros_like(weights), list[float]()
    end = time.thread_time() + SECONDS
    try:
        while len(losses) < WINDOW + min(steps, STEPS) and time.thread_time() < end:
            losses.append(trainer.gradient(generator(0, "", 1, len(losses) + 1, "trial")))
            if not math.isfinite(losses[-1]):
                return True
            mean *= momentum
            mean += (1 - momentum) * model.gradient
            if len(losses) >= WINDOW:  # until then, the loss is that of the first weights
                model.weights -= np.float32(lr) * np.sign(mean)
    finally:
        model.weights[:] = weights
        model.set_buffers(buffers)
        model.release_gradient()
    first, last = fmean(losses[:WINDOW]), fmean(losses[-WINDOW:])
    return last - first > abs(first)
