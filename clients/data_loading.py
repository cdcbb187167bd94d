"""Loads the data of a process's devices, and makes a trainer for each that can take part."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

from hierfl.clients.edge_access import EdgeAccess
from hierfl.clients.enrolment import (
    announce_loading,
    compare_or_skip_run,
    enrol_or_skip_run,
    load_data_or_skip_run,
    log_skipped_run,
    query_classes,
    query_cloud_environment,
    report_absence,
)
from hierfl.clients.previous_model import load_previous_model
from hierfl.clients.privacy_ledger import PrivacyLedger
from hierfl.config import Config
from hierfl.config.environment import EnvironmentFingerprint
from hierfl.config.kept_settings import list_unset_settings
from hierfl.errors import ConfigError, NodeSkipsRun
from hierfl.learning.training.node_data import (
    NodeData,
    load_node_data,
    restrict_remarks,
)
from hierfl.learning.training.setup import build_environment_fingerprint, make_trainer
from hierfl.learning.training.shared_classes import adopt_classes
from hierfl.learning.training.shared_data import make_shared_data_trainers
from hierfl.learning.training.tasks import uses_token_targets
from hierfl.learning.training.trained_samples import TrainedSamples, check_held_out_samples
from hierfl.learning.training.trainer import DeviceTrainer
from hierfl.link.options import ChildOptions
from hierfl.process.parallel import run_parallel
from hierfl.records.descent import Descent
from hierfl.rounds.model_holders import read_descent
from hierfl.runs.new_rows import Hashes, save_sample_count
from hierfl.tls.identity import NodeIdentity


class TrainerLoader:
    """Turns the devices' data into trainers for one run, and keeps the records on these data.

    Args:
        config: the configuration.
        access: the devices, and how they reach their edges.
        state: the folder of the devices' records and earlier models.
        own_name: see `hierfl.clients.main.run`.

    Attributes:
        ledgers: with differential privacy, each device's account, after `open_ledgers`.
    """

    def __init__(
        self, config: Config, access: EdgeAccess, state: Path, own_name: str | None = None
    ) -> None:
        self._config = config
        self._access = access
        self._state_folder = state
        self._own_name = own_name
        self.ledgers: dict[str, PrivacyLedger] = {}
        self._unsaved_samples: dict[str, TrainedSamples] = {}
        self._sample_counts: dict[str, tuple[int, Hashes | None]] = {}  # for `repeat.when.rows`

    def open_ledgers(self) -> None:
        """Read each device's spent privacy budget; leave out the devices at their limit.

        Raises:
            ConfigError: without `repeat`, if no device can take part.
            NodeSkipsRun: with `repeat`, if no device can take part.
        """
        config = self._config
        for name, upstream in [*self._access.upstream.items()]:
            try:
                ledger = PrivacyLedger(config, self._state_folder, self._own_name or name)
                ledger.check_run_fits()
            except ConfigError as error:
                del self._access.upstream[name]
                if config.data.is_own:
                    report_absence(config, upstream, "its privacy budget does not allow this run")
                if not self._access.upstream and config.repeat is None:
                    raise
                log_skipped_run(name, error)
            else:
                self.ledgers[name] = ledger
        if not self._access.upstream:
            raise NodeSkipsRun("no device of this process takes part in this run")

    def load_trainers(self) -> dict[str, DeviceTrainer]:
        """Return the trainer of each device that takes part, with its previous model if it has one.

        The options of each device's link get the fingerprint that its edge will check.

        Raises:
            NodeSkipsRun: with `repeat`, if no device takes part.
            RunAlreadyFinished: if an edge answers that the run is over.
        """
        config = self._config
        access = self._access
        with access.channels:
            trainers, environment, has_screened_out, has_glitches = _make_trainers(
                config, access.upstream, access.identities, self._load_own_data
            )
        for name, trainer in trainers.items():
            query = partial(self._query_descent, name)
            load_previous_model(config, trainer, name, self._state_folder, query)
            if config.repeat is not None and config.repeat.when is not None:
                save_sample_count(self._state_folder, name, *self._sample_counts.pop(name))
        has_tokens = any(uses_token_targets(trainer.task) for trainer in trainers.values())
        unset_settings = list_unset_settings(
            config, None, has_tokens, has_screened_out, has_glitches
        )
        environment = environment.with_model_options(unset_settings)
        for name, trainer in trainers.items():
            fingerprint = environment.with_model_options(trainer.model.options)
            access.upstream[name]["common"] = fingerprint.to_text()
        return trainers

    def save_trained_samples(self, name: str) -> None:
        """Record which samples a device trains on; only the first call writes.

        Call this method when the device votes, and not earlier: a device that is refused for
        another split has learnt none of its samples.
        """
        if record := self._unsaved_samples.pop(name, None):
            record.save()

    def _query_descent(self, name: str) -> Descent | None:
        upstream = self._access.upstream[name]
        identity = self._access.identities[name]
        return read_descent(query_cloud_environment(self._config, upstream, identity))

    def _load_own_data(self, name: str) -> NodeData:
        """Return a device's data, with a remark if earlier runs know its held-out samples."""
        ledger = self.ledgers.get(name)
        data = load_node_data(self._config, name) if ledger is None else ledger.load_data(name)
        self._sample_counts[name] = data.count_samples_before_split(), data.sample_hashes
        data_by_node = {self._own_name or name: data}
        for record in check_held_out_samples(self._config, data_by_node, self._state_folder):
            self._unsaved_samples[name] = record
            if record.warning:
                remarks = (record.warning, *data.remarks)
                data = replace(data, remarks=restrict_remarks(self._config, name, remarks))
        return data


def _make_trainers(
    config: Config,
    upstream: Mapping[str, ChildOptions],
    identities: Mapping[str, NodeIdentity | None],
    load_own_data: Callable[[str], NodeData],
) -> tuple[dict[str, DeviceTrainer], EnvironmentFingerprint, bool, bool]:
    """Return each device's trainer, the fingerprint for all nodes, and two traits of their `Data`.

    The traits are whether any device's data have `has_screened_out`, and `has_glitches`.

    A data set that the devices share is freed after it is partitioned. Devices
    with their own data enrol first. With `repeat`, devices whose data cannot be used are left out.

    Raises:
        NodeSkipsRun: if all devices are left out.
    """
    if not config.data.is_own:
        first = next(iter(upstream))
        shared = load_node_data(config, first)
        if shared.shared_classes:
            classes = query_classes(config, upstream[first], identities[first])
            shared = adopt_classes(shared, classes, first)
        environment = build_environment_fingerprint(config, shared)
        trainers = make_shared_data_trainers(config, upstream, shared, first)
        return trainers, environment, shared.data.has_screened_out, shared.data.has_glitches

    own_data: dict[str, NodeData] = {}
    with announce_loading(config, upstream):
        for name, options in upstream.items():
            data = load_data_or_skip_run(config, name, options, load_own_data)
            if data is not None:
                own_data[name] = data
    # In parallel, because an edge replies only after its other devices have enrolled, too.
    replies = run_parallel(
        [
            partial(enrol_or_skip_run, config, name, data, upstream[name], identities[name])
            for name, data in own_data.items()
        ]
    )
    trainers = {
        name: make_trainer(config, name, own_data[name], global_facts)
        for name, global_facts in zip(own_data, replies, strict=True)
        if global_facts is not None
        and compare_or_skip_run(
            config, name, own_data[name], global_facts, upstream[name], identities[name]
        )
    }
    if not trainers:
        raise NodeSkipsRun("no device of this process takes part in this run")
    has_screened_out = any(own_data[name].data.has_screened_out for name in trainers)
    has_glitches = any(own_data[name].data.has_glitches for name in trainers)
    return trainers, build_environment_fingerprint(config), has_screened_out, has_glitches
