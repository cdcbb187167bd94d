"""The cloud's account of the privacy budget that a run and the runs before it have spent."""

from __future__ import annotations

import uuid
from pathlib import Path

from hierfl.config import Config
from hierfl.file_names import RunFiles
from hierfl.planning.privacy import check_total_budget, compute_total_epsilon
from hierfl.protocol.privacy_history import PrivacyHistory, bound_histories
from hierfl.runs.privacy_records import (
    PrivacyRecord,
    collect_run_records,
    list_summary_records,
    sum_records,
    write_records,
)


class RunPrivacyAccount:
    """Keeps `privacy.json` of a run folder, and computes the largest total epsilon of a device.

    The folder's records assume a device that took part in every step of every run. Devices report
    their own totals too, which also include runs that this folder knows nothing of.

    Args:
        config: the resolved configuration, with noise.
        out: the run folder.
        run_id: the run's identifier, which a resumed run keeps; "": the run cannot be resumed.

    Raises:
        ConfigError: if the run would exceed `privacy.total_epsilon`, or a file is damaged.
    """

    def __init__(self, config: Config, out: Path, run_id: str) -> None:
        self._config = config
        self._file = out / RunFiles.PRIVACY
        self._key = run_id or uuid.uuid4().hex
        self._records = collect_run_records(config, out)
        self._reported: PrivacyHistory = {}
        assert config.privacy is not None
        summaries = list_summary_records(config.privacy)
        self._summaries = {f"{self._key} {kind}": record for kind, record in summaries.items()}
        own_keys = {self._key, *self._summaries}
        earlier = [record for key, record in self._records.items() if key not in own_keys]
        check_total_budget(config, earlier)

    def begin_round(self, round_: int) -> None:
        """Count a round before it is trained, so that it counts even if the run fails in it.

        Raises:
            HierflError: if the file cannot be written.
        """
        config = self._config
        # With overlap, edges train ahead of the cloud.
        rounds = min(round_ + config.overlap.rounds, config.algorithm.rounds)
        record = PrivacyRecord.from_config(config, config.steps_after(rounds))
        if self._key not in self._records or self._records[self._key].steps < record.steps:
            self._records |= {self._key: record, **self._summaries}
            write_records(self._file, self._records)

    def add_device_history(self, history: PrivacyHistory) -> None:
        """Include the privacy budget that devices report to have spent in the total epsilon."""
        self._reported = bound_histories([self._reported, history])

    def compute_total_epsilon(self) -> float:
        """Return an epsilon that no device's samples exceed, over all runs."""
        assert self._config.privacy is not None
        history = bound_histories([sum_records(self._records.values()), self._reported])
        return compute_total_epsilon(history, self._config.privacy.delta)
