"""Creates a node's model, what it must have in common with the others, and a device's trainer."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import nullcontext
from copy import copy
from dataclasses import replace

import numpy as np
import torch
from torch import nn

from hierfl.config import CLOUD, Config
from hierfl.config.common import Common, Half
from hierfl.config.own_code import code_of
from hierfl.config.types import name_of
from hierfl.errors import ConfigError, DataError
from hierfl.learning.copies import half_of
from hierfl.learning.flat_model import FlatModel
from hierfl.learning.loaded import (
    Loaded,
    devices_here,
    is_built_in,
    known,
    load_data,
    prepared,
    share_out,
)
from hierfl.learning.model_file import start_from
from hierfl.learning.models import to_train
from hierfl.learning.partition import Indices
from hierfl.learning.prepare import Prepared, transformed
from hierfl.learning.private import Mechanism, PrivateTrainer
from hierfl.learning.processor import processor
from hierfl.learning.samples import Samples, drawing
from hierfl.learning.sources import FORMS
from hierfl.learning.survey import IGNORED, labels_of, number_by
from hierfl.learning.tasks import Classification, Segmentation, Task, make_task
from hierfl.learning.trainer import ADVERSARIES, Trainer
from hierfl.learning.user_code import guard, is_own, one_goes_first, reporting_once
from hierfl.protocol.facts import Facts, merge
from hierfl.secure import fewest_ballots

log = logging.getLogger(__name__)


PACKAGES = ("numpy", "torch")
"""Packages whose versions can change each result."""

OF_ENCODERS = ("sentence-transformers", "timm", "transformers")
"""Those that can change the vectors of `data.encoder`."""


def facts_for(config: Config) -> tuple[Task, Facts]:
    """Return the task and the facts about its data, and load as few data as possible.

    Built-in data sets are not loaded. If each device has its own data, those on this machine are
    loaded.

    Raises:
        HierflError: see `load_data`.
    """
    task = make_task(config)
    if is_built_in(config):
        return task, FORMS[str(config.data.dataset)]
    names = devices_here(config) if config.data.is_own else [CLOUD]
    return task, merge({name: known(load_data(config, name)) for name in names})


def model_for(config: Config, task: Task, facts: Facts) -> FlatModel:
    """Return the model of a task, with its initial weights.

    Args:
        config: the configuration.
        task: the task.
        facts: the facts about all nodes' data.

    Raises:
        ConfigError: if there is no such model, or if it does not match the data.
        DataError: if the task cannot learn from these data.
        UserCodeError: if the user's code fails.
    """
    _check_targets(task, facts)
    _check_variation(task, facts)
    task.facts = facts
    calls_own = is_own(config.task) or is_own(name_of(config.model))
    with (
        one_goes_first(f"build of {config.task} {config.model}") if calls_own else nullcontext(),
        drawing(config.seed % 2**63, user_code=True),
        guard(f"{config.task}.build"),
        reporting_once(f"{config.task} {config.model}"),
    ):
        module = task.build(facts)
    if not isinstance(module, nn.Module):
        raise ConfigError(
            "task", f"build must return a torch.nn.Module, not a {type(module).__name__}"
        )
    return FlatModel(to_train(module), config.personal)


def _check_variation(task: Task, facts: Facts) -> None:
    targets = facts.targets if task.targets == "values" else None  # your own task may ignore them
    for what, moments in (("inputs", facts.inputs), ("targets", targets)):
        if moments is not None and moments.count > 1 and not any(moments.m2):
            raise DataError(f"the {what} of all samples are equal, so there is nothing to learn")


def _check_targets(task: Task, facts: Facts) -> None:
    shape = facts.target_shape
    if isinstance(task, Segmentation) and shape is not None and len(shape) < 2:
        raise ConfigError(
            "task",
            f"segmentation needs a class per pixel, but targets have the shape {shape}",
            "For one class per sample, use task: classification.",
        )
    if isinstance(task, Classification) and shape not in (None, ()):
        hint = "For one class per pixel, use task: segmentation."
        if len(shape or ()) == 1:
            hint = "Targets must be integers, int64 [n] for n samples, not [n, 1] or one-hot."
        raise ConfigError(
            "task",
            f"classification needs one class per sample, but targets have the shape {shape}",
            hint,
        )
    if task.targets == "classes" and facts.labels:
        _check_classes(facts)


def _check_classes(facts: Facts) -> None:
    if facts.classes == 1:
        raise DataError(
            f"all samples have the class {facts.labels[0]!r}",
            "To learn from samples of one class, use task: reconstruction.",
        )
    if isinstance(facts.labels[0], str):
        return
    gap = next((n for n, label in enumerate(facts.labels) if label != n), None)  # they are sorted
    if gap is not None:
        hint = "Number the classes 0, 1, 2, ... without gaps, or make names of them: y.astype(str)."
        if facts.target_shape:
            hint = (
                "Number the classes 0, 1, 2, ... without gaps, such as mask // 255 for two."
                f"\nPixels without a class, often 255, need the target {IGNORED}."
            )
        raise DataError(
            f"no sample has the class {gap}, but there is a class {facts.labels[-1]}", hint
        )


def fingerprint(config: Config, model: FlatModel, facts: Facts) -> str:
    """Return the fingerprint of a model, which must be equal at all nodes.

    If each device has its own data, it depends on the facts about all data, too, because inputs are
    standardized with them.
    """
    return model.fingerprint(facts.to_bytes() if config.data.is_own else b"")


def common_of(config: Config, data: Loaded | None = None) -> Common:
    """Return what a device or the cloud has in common with the others, except for the model.

    Args:
        config: the configuration.
        data: the data that it has loaded; None if each device has its own.
    """
    packages = PACKAGES if config.data.encoder is None else (*PACKAGES, *OF_ENCODERS)
    found = replace(code_of(config, packages), tolerant=config.allow_differences)
    if data is None or config.data.is_own:  # then the facts have the encoder, and are compared
        return found
    encoding = known(data).encoding
    options = {} if encoding is None else {"data.encoder": encoding.weights}
    return replace(found, options=options, data=_halves(data))


def _halves(data: Loaded) -> dict[str, Half]:
    names = data.data.labels
    number = number_by(names, known(data).labels) if names else None
    halves = {"training": data.train, "evaluation": data.test}
    return {name: half_of(Prepared(half, None, number)) for name, half in halves.items() if half}


def first_model(config: Config, data: Loaded, facts: Facts) -> FlatModel:
    """Return the model with the first base, which comes from `start_from` or from the seed.

    Raises:
        HierflError: see `model_for` and `start_from`.
    """
    model = model_for(config, data.task, facts)
    if config.start_from is not None:
        try:
            start_from(model, config.start_from)
        except ConfigError as error:
            if config.repeat is None:
                raise
            log.warning("the training starts anew, as the data have changed: %s", error.message)
    if (device := processor(config, CLOUD)).type != "cpu":
        model.to(device)
    return model


def evaluation_samples(config: Config, data: Loaded, facts: Facts) -> Samples | None:
    """Return a node's samples for evaluation, prepared for the model; None: there are none."""
    if data.test is None:
        return None
    return prepared(config, data, data.test, facts)


def make_trainer(
    config: Config,
    name: str,
    data: Loaded,
    facts: Facts,
    shares: Mapping[str, Indices] | None = None,
) -> Trainer:
    """Return a device's trainer, with its own samples or its part of the common data set.

    A device in `faults` receives a trainer that returns wrong gradients.

    Args:
        config: the configuration.
        name: the device's name.
        data: the data that it has loaded.
        facts: the facts about all nodes' data.
        shares: the result of `share_out`, if several devices of a process need it.

    Raises:
        ConfigError: if the device has no samples, or if the model cannot learn from them.
        UserCodeError: if the user's code fails.
    """
    data = replace(data, task=copy(data.task))  # the user's task may keep a device's state in self
    samples = data.held()
    if not config.data.is_own:
        shares = shares or share_out(config, data)
        samples = samples.take(torch.from_numpy(shares[name]))
        test = _of_classes(data.test, samples) if config.devices_evaluate and data.test else None
        data = replace(data, test=test)
    samples = transformed(samples, config.data.augment, "data.augment")
    fault = next((ADVERSARIES[kind] for kind, names in config.faults if name in names), None)
    model, samples = model_for(config, data.task, facts), prepared(config, data, samples, facts)
    if config.is_noisy and fault is None:
        trainer: Trainer = PrivateTrainer(data.task, model, samples, _mechanism(config, name))
    else:
        kind = fault or Trainer
        test = evaluation_samples(config, data, facts)
        trainer = kind(data.task, model, samples, config.algorithm.batch_size, test)
        trainer.clip = config.algorithm.clip
    if (device := processor(config, name)).type != "cpu":
        trainer.model.to(device)
    trainer.check_gradient(name)
    trainer.check_metrics(config.evaluate)
    return trainer


def _of_classes(test: Samples, share: Samples) -> Samples | None:
    """Return the test samples of the classes in a device's share; without classes, all of them."""
    try:
        places = np.flatnonzero(np.isin(labels_of(test), labels_of(share)))
    except DataError:
        return test
    return test.take(torch.from_numpy(places)) if places.size else None


def _mechanism(config: Config, name: str) -> Mechanism:
    """Return the mechanism of differential privacy of a resolved configuration."""
    privacy = config.privacy
    assert privacy is not None and privacy.noise_multiplier is not None
    budget = config.steps_after(config.algorithm.rounds)
    devices = fewest_ballots(config, config.tree.parent_of(name)) if privacy.shares_noise else 0
    return Mechanism(privacy.rate, privacy.clip, privacy.noise_multiplier, budget, devices)
