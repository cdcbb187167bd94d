"""Checks a configuration before a run: the partition, and one batch of a device."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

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
from hierfl.learning.samples import Samples
from hierfl.learning.setup import evaluation_samples, facts_for, make_trainer, model_for
from hierfl.learning.survey import known_targets, labels_of
from hierfl.learning.trainer import Trainer
from hierfl.protocol.facts import Facts, merge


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
