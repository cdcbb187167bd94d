"""A device's own account of its spent privacy budget, which outlasts runs and restarts."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from hierfl.clients.trainer import Trainer
from hierfl.config import Config
from hierfl.errors import ConfigError, HierflError
from hierfl.file_names import NodeFiles
from hierfl.learning.training.node_data import NodeData, load_node_data
from hierfl.learning.training.private_trainer import PrivateTrainer
from hierfl.numerics.secret_noise import SECRET_BYTES, draw_secret
from hierfl.planning.privacy import compute_total_epsilon, describe_exceeded_limit
from hierfl.process.program import LEDGER_FOLDER_VARIABLE
from hierfl.process.replace_file import replace_file
from hierfl.protocol.privacy_history import PrivacyHistory
from hierfl.runs.privacy_records import (
    PrivacyRecord,
    PrivacyRecords,
    list_summary_records,
    read_records,
    sum_records,
    write_records,
)

log = logging.getLogger(__name__)

TRIAL_KEY = "trial"
"""The key in a ledger's file that describes the last run with `--hosts`."""


class PrivacyLedger:
    """Counts a device's noisy gradients in a file, and applies `privacy.total_epsilon`.

    Gradients are counted in whole rounds, and before they are sent, so a crash refunds nothing.
    There is a record for each secret that the device has drawn its noise from: a device that
    continues from its checkpoint repeats the same ballots, and a device without a checkpoint
    releases new ballots. Statistics and metrics have records of their own, which count as a whole
    from the start.

    Args:
        config: the resolved configuration, with noise.
        state: the device's state folder.
        name: the device's name.

    Raises:
        ConfigError: if the file is damaged.
    """

    def __init__(self, config: Config, state: Path, name: str) -> None:
        assert config.privacy is not None
        self._config = config
        self._privacy = config.privacy
        self._name = name
        self._file = NodeFiles(Path(os.getenv(LEDGER_FOLDER_VARIABLE, state)), name).privacy_ledger
        self._run_steps = config.steps_after(config.algorithm.rounds)
        self._records, stored = read_records(self._file)
        # Trials share a deployment's records, but each of the two has its own last run.
        self._is_trial = LEDGER_FOLDER_VARIABLE in os.environ
        self._stored_details = dict(stored)
        details = self._stored_details.get(TRIAL_KEY, {}) if self._is_trial else stored
        self._secret_file = NodeFiles(state, name).privacy_secret
        self._summaries = list_summary_records(config.privacy)
        self._details = details
        self._last_key = str(details.get("last"))
        # The last run had fewer steps than this one, so this may be that run with more rounds.
        is_extended = details.get("last_run_steps") in range(self._run_steps)
        self._may_continue = is_extended or not details.get("is_finished")
        self._is_exhausted = False

    @property
    def history(self) -> PrivacyHistory:
        """The number of noisy gradients released so far, by (sample rate, noise multiplier)."""
        return sum_records(self._records.values())

    def attach(self, trainer: Trainer) -> None:
        """Make a `PrivateTrainer` record its gradients in this ledger; ignore other trainers."""
        if isinstance(trainer, PrivateTrainer):
            trainer.reserve_budget = self.reserve
            trainer.reserve_metrics = lambda key: self._reserve_summary(key, "metrics")

    def load_data(self, name: str) -> NodeData:
        """Load the device's data, and record the noisy statistics in their summary.

        Raises:
            ConfigError: if the statistics would exceed `privacy.total_epsilon`.
            HierflError: as `load_node_data`, or if a file cannot be written.
        """
        secret = self._load_secret() if "statistics" in self._summaries else b""
        data = load_node_data(self._config, name, secret)
        if data.noise_key and not self._reserve_summary(data.noise_key, "statistics"):
            raise ConfigError(
                "privacy.total_epsilon",
                f"the statistics of the samples of {self._name} would exceed this limit",
                f"Raise the limit, or rename {self._file} once all samples have been replaced.",
            )
        return data

    def _load_secret(self) -> bytes:
        """Return the secret of the noise in the statistics, which lasts for the run.

        A device that is started again so sends the same statistics, and spends nothing on them.
        """
        with suppress(OSError):
            if len(secret := self._secret_file.read_bytes()) == SECRET_BYTES:
                return secret
        secret = draw_secret()
        try:
            self._secret_file.parent.mkdir(parents=True, exist_ok=True)
            replace_file(self._secret_file, secret, mode=0o600)
        except OSError as error:
            raise HierflError(f"cannot write {self._secret_file}: {error.strerror}") from error
        return secret

    def _reserve_summary(self, key: str, kind: str) -> bool:
        records = self._records | {f"{key} {kind}": self._summaries[kind]}
        if records != self._records:
            if self._exceeds_limit(records):
                return False
            self._write_records(records, self._details)
            self._records = records
        return True

    def _exceeds_limit(self, records: PrivacyRecords) -> bool:
        limit = self._privacy.total_epsilon
        history = sum_records(records.values())
        return limit is not None and compute_total_epsilon(history, self._privacy.delta) > limit

    def check_run_fits(self) -> None:
        """Check that the rest of the run stays within `privacy.total_epsilon`.

        Whether the last run goes on is not known yet. If the last run may go on, its steps are not
        counted twice; should a new run begin instead, `reserve` still keeps the limit.

        Raises:
            ConfigError: if the run would exceed the limit.
        """
        last = self._records.get(self._last_key)
        steps_done = last.steps if last is not None and self._may_continue else 0
        rest = PrivacyRecord.from_config(self._config, max(0, self._run_steps - steps_done))
        summaries = () if steps_done else self._summaries.values()
        earlier = [*self._records.values()]
        problem = describe_exceeded_limit(self._privacy, earlier, rest, *summaries)
        if problem:
            raise ConfigError(
                "privacy.total_epsilon",
                f"the samples of {self._name} {problem}",
                f"Raise the limit, or rename {self._file} once all samples have been replaced.",
            )

    def reserve(self, key: str, gradients: int) -> bool:
        """Record gradients before they are sent; return False if the limit forbids them.

        Args:
            key: identifies the secret of the noise.
            gradients: the number of gradients with this secret, including the new one.

        Raises:
            HierflError: if the file cannot be written.
        """
        # Already counted: the round was reserved as a whole, or is repeated after a restart.
        if key in self._records and gradients <= self._records[key].steps:
            return True
        if self._is_exhausted:
            return False
        round_steps = self._config.steps_after(1)
        whole_rounds = -(-gradients // round_steps)
        record = PrivacyRecord.from_config(self._config, whole_rounds * round_steps)
        records = self._records | {key: record}
        if self._exceeds_limit(records):
            log.error("%s has reached privacy.total_epsilon, and abstains from now on", self._name)
            self._is_exhausted = True
            return False
        # Write before the ballot is sent, so that a crash cannot hide a released gradient.
        self._details = {"last": key, "last_run_steps": self._run_steps}
        self._write_records(records, self._details)
        self._records = records
        self._last_key = key
        return True

    def finish_run(self) -> None:
        """Note that the run is over, so that the next one is known to need all of its steps.

        Raises:
            HierflError: if the file cannot be written.
        """
        with suppress(OSError):
            self._secret_file.unlink()
        if self._records:
            last = {"last": self._last_key, "last_run_steps": self._run_steps, "is_finished": True}
            self._write_records(self._records, last)

    def _write_records(self, records: PrivacyRecords, last_run: Mapping[str, Any]) -> None:
        """Write the ledger's file with the records and the description of the last run.

        The file describes the last trial with `--hosts` apart from the last run of the deployment.
        Only the description of the present kind of run is replaced.
        """
        stored = self._stored_details
        if self._is_trial:
            details = stored | {TRIAL_KEY: last_run}
        else:
            details = {key: stored[key] for key in stored.keys() & {TRIAL_KEY}} | dict(last_run)
        write_records(self._file, records, **details)
