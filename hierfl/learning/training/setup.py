"""Builds a node's model, the fingerprints that nodes compare, and a device's trainer."""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Mapping
from contextlib import nullcontext
from copy import copy
from dataclasses import replace
from functools import partial

import numpy as np
import torch
from torch import nn

from hierfl.checkpoint.store import RECENT_CHECKPOINTS_KEPT
from hierfl.config import CLOUD, Config
from hierfl.config.digest import HASH_HEX_DIGITS, ConfigDigest
from hierfl.config.environment import EnvironmentFingerprint, SplitInfo
from hierfl.config.types import get_spec_name
from hierfl.config.user_modules import fingerprint_user_code
from hierfl.datastats.facts import Facts, merge_facts
from hierfl.errors import ConfigError, DataError
from hierfl.learning.data.fingerprints import summarize_split
from hierfl.learning.data.noisy_facts import describe_unscaled_columns
from hierfl.learning.data.partition import SampleIndices
from hierfl.learning.data.partition_function import hash_shares
from hierfl.learning.data.preprocessing import PreparedSamples
from hierfl.learning.data.samples import SampleSet
from hierfl.learning.data.statistics import IGNORE_INDEX, make_class_mapper, read_class_labels
from hierfl.learning.data.transforms import apply_transforms
from hierfl.learning.models.builder import set_training_mode
from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.models.outputs import ModelTraits
from hierfl.learning.runtime.compute_device import select_compute_device
from hierfl.learning.runtime.dataset_sources import BUILTIN_DATASET_FACTS
from hierfl.learning.runtime.first_call import first_call_lock
from hierfl.learning.runtime.seeding import seeded_rng
from hierfl.learning.runtime.thread_counts import choose_threads, count_useful_threads
from hierfl.learning.runtime.user_code import (
    guard_user_code,
    hide_repeated_loading_reports,
    is_user_reference,
)
from hierfl.learning.training.attacks import ATTACK_TRAINERS
from hierfl.learning.training.conversion_notes import describe_activation
from hierfl.learning.training.gradient_masks import check_gradient_masks
from hierfl.learning.training.model_trial import (
    choose_classes,
    find_missed_activation,
    find_model_traits,
)
from hierfl.learning.training.node_data import (
    NodeData,
    find_local_devices,
    load_node_data,
    partition_node_data,
    prepare_samples,
    require_facts,
    uses_builtin_dataset,
)
from hierfl.learning.training.private_trainer import GaussianMechanism, PrivateTrainer
from hierfl.learning.training.sample_log import read_sample_log
from hierfl.learning.training.saved_model_check import SavedModelCheck
from hierfl.learning.training.start_split import check_start_split
from hierfl.learning.training.state_watcher import StateWatcher
from hierfl.learning.training.task_device import (
    keep_task_on_host,
    move_model_and_task,
    try_moved_task,
)
from hierfl.learning.training.tasks import (
    Classification,
    Segmentation,
    Task,
    has_own_method,
    has_own_model,
    has_own_passes,
    make_task,
)
from hierfl.learning.training.trainer import DeviceTrainer
from hierfl.learning.training.warm_start import InitialModel, WarmStart
from hierfl.runs.model_choice import warn_of_better_start
from hierfl.runs.model_scope import ModelScope
from hierfl.secure import compute_min_ballots

log = logging.getLogger(__name__)


NUMERIC_PACKAGES = ("numpy", "torch")
"""Packages whose versions can change each result."""

ENCODER_PACKAGES = ("sentence-transformers", "timm", "transformers")
"""Packages whose versions can change the embeddings of `data.encoder`."""

CLASS_ORDER_KEY = "(the order of the classes, which data.class_order: sorted makes equal)"
"""A key of a model's fingerprint. It holds the remedy, since a parent shows differing keys."""


def load_task_and_facts(config: Config) -> tuple[Task, Facts]:
    """Return the task and a summary of its data (`Facts`), loading as little data as possible.

    Built-in data sets are not loaded. If each device has its own data, those on this machine are
    loaded.

    Raises:
        HierflError: see `load_node_data`.
    """
    task = make_task(config)
    if uses_builtin_dataset(config):
        return task, BUILTIN_DATASET_FACTS[str(config.data.dataset)]
    names = find_local_devices(config) if config.data.is_own else [CLOUD]
    facts = merge_facts({name: require_facts(load_node_data(config, name)) for name in names})
    return task, choose_classes(config, task, facts)


def build_flat_model(config: Config, task: Task, facts: Facts) -> FlatModel:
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
    # A node on a GPU builds further models, to compare them.
    with keep_task_on_host(task, moves_new_tensors=False):
        return _build_on_host(config, task, facts)


def _build_on_host(config: Config, task: Task, facts: Facts) -> FlatModel:
    _check_targets(task, facts)
    describe_unscaled_columns(config, facts)  # for its error; the cloud shows the warning
    _check_variation(task, facts)
    task.facts = facts
    task.model_traits = ModelTraits()  # `build` must not depend on an earlier model
    model_name = get_spec_name(config.model)
    calls_user_code = is_user_reference(config.task) or is_user_reference(model_name)
    with (
        first_call_lock(f"build of {config.task} {config.model}")
        if calls_user_code
        else nullcontext(),
        seeded_rng(config.seed % 2**63, user_code=True),
        guard_user_code(f"{config.task}.build"),
        hide_repeated_loading_reports(f"{config.task} {config.model}"),
    ):
        module = task.build(facts)
    if not isinstance(module, nn.Module):
        raise ConfigError(
            "task", f"build must return a torch.nn.Module, not a {type(module).__name__}"
        )
    model = FlatModel(set_training_mode(module), config.personal)
    task.model_traits = find_model_traits(task, module)
    return model


def _check_variation(task: Task, facts: Facts) -> None:
    targets = facts.targets if task.targets == "values" else None  # a user's task may ignore them
    for what, moments in (("inputs", facts.inputs), ("targets", targets)):
        if moments is not None and moments.count > 1 and not any(moments.m2):
            raise DataError(f"the {what} of all samples are equal, so there is nothing to learn")


def _check_targets(task: Task, facts: Facts) -> None:
    shape = None if has_own_method(task, "loss") else facts.target_shape
    if isinstance(task, Segmentation) and shape is not None and len(shape) < 2:
        raise ConfigError(
            "task",
            f"segmentation needs a class per pixel, but targets have the shape {shape}",
            "For one class per sample, use task: classification.",
        )
    if isinstance(task, Classification) and shape not in (None, (), (1,)):
        hint = "For one class per pixel, use task: segmentation."
        if len(shape or ()) == 1:
            hint = (
                "Targets must be integers, int64 [n] for n samples, not one-hot. For several\n"
                "labels, define loss and metrics in a subclass of hierfl.Task."
            )
        raise ConfigError(
            "task",
            f"classification needs one class per sample, but targets have the shape {shape}",
            hint,
        )
    if task.targets == "classes" and facts.labels:
        # In a mask, 255 is white or "no class", which a built-in loss would learn as class 255.
        has_void_pixels = len(shape or ()) > 1 and facts.labels[-1] == 255
        _check_classes(facts, allows_gaps=has_own_model(task) and not has_void_pixels)


def _check_classes(facts: Facts, allows_gaps: bool) -> None:
    if facts.classes == 1:
        raise DataError(
            f"all samples have the class {facts.labels[0]!r}",
            "To learn from samples of one class, use task: reconstruction.",
        )
    if allows_gaps or isinstance(facts.labels[0], str):
        return
    gap = next((n for n, label in enumerate(facts.labels) if label != n), None)  # labels are sorted
    if gap is not None:
        hint = (
            "Number the classes 0, 1, 2, ... without gaps, or convert them to names: y.astype(str)."
        )
        if facts.target_shape:
            hint = (
                "Number the classes 0, 1, 2, ... without gaps, such as mask // 255 for two."
                f"\nPixels without a class, often 255, need the target {IGNORE_INDEX}."
            )
        raise DataError(
            f"no sample has the class {gap}, but there is a class {facts.labels[-1]}", hint
        )


def compute_model_fingerprint(config: Config, model: FlatModel, facts: Facts) -> str:
    """Return the fingerprint of a model, which must be equal at all nodes.

    If each device has its own data, it depends on the facts about all data, too, because inputs are
    standardized with them.
    """
    if config.data.is_own:
        # These parts do not change the inputs, and a node can lack a long profile.
        scaling = replace(facts, profile=None, numbering=None, even_examples=None)
        return model.fingerprint(scaling.to_bytes())
    names = facts.class_names
    if facts.numbering is None or facts.numbering.is_inferred or list(names) == sorted(names):
        return model.fingerprint()
    # A node with `data.class_order: sorted` has the same tensors, but other class numbers.
    tensors = ConfigDigest.from_text(model.fingerprint())
    assert tensors is not None
    order = hashlib.sha256(repr(names).encode()).hexdigest()[:HASH_HEX_DIGITS]
    return ConfigDigest({**tensors.keys, CLASS_ORDER_KEY: order}).to_text()


def build_environment_fingerprint(
    config: Config, data: NodeData | None = None
) -> EnvironmentFingerprint:
    """Return fingerprints of the code, packages and data that must be equal on all nodes.

    Args:
        config: the configuration.
        data: the data that the node has loaded; None if each device has its own.
    """
    packages = (
        NUMERIC_PACKAGES if config.data.encoder is None else (*NUMERIC_PACKAGES, *ENCODER_PACKAGES)
    )
    environment = replace(
        fingerprint_user_code(config, packages), tolerant=config.allow_differences
    )
    # With own data, the encoder's hash is part of the facts, which are compared separately.
    if data is None or config.data.is_own:
        return environment
    encoding = require_facts(data).encoding
    options = {} if encoding is None else {"data.encoder": encoding.weights}
    if config.data.partition.kind == "function":
        environment = replace(environment, partition=hash_shares(partition_node_data(config, data)))
    return replace(environment, options=options, data=summarize_splits(data))


def summarize_splits(data: NodeData) -> dict[str, SplitInfo]:
    """Return a fingerprint of the training split and of the evaluation split, if they exist."""
    names = data.data.labels
    map_targets = make_class_mapper(names, require_facts(data).labels) if names else None
    splits = {"training": data.train, "evaluation": data.test}
    return {
        name: summarize_split(PreparedSamples(split, None, map_targets))
        for name, split in splits.items()
        if split
    }


def build_initial_model(config: Config, data: NodeData, facts: Facts) -> FlatModel:
    """Return the model that a run starts from, leaving the data summary `facts` unchanged."""
    return prepare_initial_model(config, data, facts, can_change_facts=False).model


def prepare_initial_model(
    config: Config, data: NodeData, facts: Facts, can_change_facts: bool
) -> InitialModel:
    """Return the initial model (from `start_from` or the seed), with its task and its facts.

    The model is on the cloud's CPU or GPU, and so is the result's task. `data.task` stays on the
    host, since a loader may call a method of the task that has loaded it.

    Args:
        config: the configuration.
        data: the cloud's data.
        facts: the facts about all nodes' data.
        can_change_facts: whether the other nodes will receive the facts of the result.

    Raises:
        HierflError: see `build_flat_model` and `WarmStart.build_model`.
    """
    device = select_compute_device(config, CLOUD)
    # The copy precedes `build`, whose hooks write to the task that has registered them.
    task = data.task if device.type == "cpu" else copy(data.task)
    if config.start_from is None:
        initial = InitialModel(build_flat_model(config, task, facts), task, facts)
    else:
        warn_of_better_start(config.start_from)
        split_doubts = check_start_split(config, config.start_from, facts)
        for line in split_doubts:
            log.warning("%s", line)
        try:
            warm_start = WarmStart(config, task, build_flat_model)
            initial = warm_start.build_model(config.start_from, facts, can_change_facts)
            initial = replace(initial, doubts=(*split_doubts, *initial.doubts))
        except ConfigError as error:
            # In repeated runs, new classes or columns can make the previous model unfit. That must
            # not end an unattended service.
            if config.repeat is None:
                raise
            model = build_flat_model(config, task, facts)
            cause = f"the data or the network have changed: {error.message}"
            doubt = f"the training starts from scratch, as {cause}"
            log.warning("%s", doubt)
            initial = InitialModel(
                model, task, facts, error.message, doubts=(doubt,), is_start_unfit=True
            )
    if can_change_facts or not config.data.is_own:
        initial = replace(initial, data_facts=facts)
    move_model_and_task(initial.model, task, device, data.data)
    useful_threads = count_useful_threads(config, initial.model.module, initial.facts)
    initial.model.threads = choose_threads(config, CLOUD, useful_threads)
    return initial


def prepare_evaluation_samples(config: Config, data: NodeData, facts: Facts) -> SampleSet | None:
    """Return a node's evaluation samples as the model takes them; None if the node has none.

    The samples are converted and standardized by `prepare_samples`, like the training samples.
    """
    data = data.drop_learnt_samples()
    if data.test is None:
        return None
    return prepare_samples(config, data, data.test, facts).drop_short_batch()


def make_trainer(
    config: Config,
    name: str,
    data: NodeData,
    facts: Facts,
    shares: Mapping[str, SampleIndices] | None = None,
) -> DeviceTrainer:
    """Return a device's trainer, with its own samples or its part of the common data set.

    A device in `faults` receives a trainer that returns wrong gradients.

    Args:
        config: the configuration.
        name: the device's name.
        data: the data that the device has loaded.
        facts: the facts about all nodes' data.
        shares: the result of `partition_node_data`, if several devices of a process need it.

    Raises:
        ConfigError: if the device has no samples, or if the model cannot learn from them.
        UserCodeError: if the user's code fails.
    """
    data = replace(data, task=copy(data.task))  # the user's task may keep a device's state in self
    data = data.drop_learnt_samples()
    samples = data.require_train_samples()
    if not config.data.is_own:
        shares = shares or partition_node_data(config, data)
        samples = samples.take_subset(torch.from_numpy(shares[name]))
        needs_test = config.devices_evaluate or config.adapt or config.evaluate.false_alarms
        test = (
            _select_matching_test_samples(data.test, samples) if needs_test and data.test else None
        )
        data = replace(data, test=test, held_out_groups=None)
    samples = apply_transforms(samples, config.data.augment, "data.augment")
    dishonest = config.faults.devices_by_kind
    attack_class = next(
        (trainer for kind, trainer in ATTACK_TRAINERS.items() if name in dishonest[kind]), None
    )
    model = build_flat_model(config, data.task, facts)
    samples = prepare_samples(config, data, samples, facts)
    if activation := find_missed_activation(data.task, model.module, samples):
        log.warning("%s: %s", name, describe_activation(activation))
    if config.is_noisy and attack_class is None:
        trainer: DeviceTrainer = PrivateTrainer(
            data.task, model, samples, _make_privacy_mechanism(config, name)
        )
        if config.privacy is not None and config.privacy.metrics_noise:
            trainer.test = prepare_evaluation_samples(config, data, facts)
    else:
        kind = attack_class or DeviceTrainer
        test = prepare_evaluation_samples(config, data, facts)
        trainer = kind(data.task, model, samples, config.algorithm.batch_size_of(name), test)
        trainer.clip = config.algorithm.clip
    trainer.held_out = trainer.test or prepare_evaluation_samples(config, data, facts)
    trainer.held_out_groups = data.held_out_groups
    trainer.sample_log = read_sample_log(config, data, facts)
    trainer.profile = data.facts.profile if data.facts else None
    if config.personal and config.repeat is not None and config.data.is_own:
        csv = config.data.dataset.csv
        trainer.own_scope = ModelScope.from_facts(require_facts(data), (csv and csv.target) or ())
    move_model_and_task(model, data.task, select_compute_device(config, name), data.data)
    try_moved_task(data.task, partial(_check_trainer, config, name, trainer))
    useful_threads = count_useful_threads(config, model.module, facts, name)
    model.threads = choose_threads(config, name, useful_threads)
    return trainer


def _check_trainer(config: Config, name: str, trainer: DeviceTrainer) -> None:
    """Start to watch the state of a user's code, and try one gradient and the metrics."""
    if has_own_passes(trainer.task):
        trainer.watcher = StateWatcher(trainer.task, trainer.model)
        trainer.saved_model_check = SavedModelCheck(trainer.task, build_flat_model)
        # All devices run the same code, so one of each cluster is enough.
        clusters = config.tree.clusters.values()
        trainer.checks_last_model = any(name in devices[:1] for devices in clusters)
    check_gradient_masks(config, trainer, trainer.check_gradient(name))
    # An edge only skips a device that fails in a secure sum, so its metrics are refused now.
    may_be_masked = config.is_masked and config.devices_evaluate and config.evaluate.at is None
    at = "devices" if config.adapt or config.personal or may_be_masked else config.evaluate.at
    trainer.check_metrics(config.evaluate.model_copy(update={"at": at}))


def _select_matching_test_samples(test: SampleSet, share: SampleSet) -> SampleSet | None:
    """Return the test samples of the classes in a device's share; without classes, all of them."""
    try:
        indices = np.flatnonzero(np.isin(read_class_labels(test), read_class_labels(share)))
    except DataError:
        return test
    if not indices.size:
        return None
    matching = test.take_subset(torch.from_numpy(indices))
    matching.group_kind = test.group_kind
    return matching


def _make_privacy_mechanism(config: Config, name: str) -> GaussianMechanism:
    """Return the mechanism of differential privacy of a resolved configuration."""
    privacy = config.privacy
    assert privacy is not None and privacy.noise_multiplier is not None
    budget = config.steps_after(config.algorithm.rounds)
    devices = (
        compute_min_ballots(config, config.tree.parent_of(name)) if privacy.shares_noise else 0
    )
    return GaussianMechanism(
        privacy.sample_rate,
        privacy.clip,
        privacy.noise_multiplier,
        budget,
        devices,
        repeatable_gradients=RECENT_CHECKPOINTS_KEPT * (config.steps_after(1) + 1),
        metrics_noise=privacy.metrics_noise or 0.0,
        evaluations=-(-config.algorithm.rounds // config.evaluate.every) + bool(config.repeat),
    )
