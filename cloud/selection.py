"""Decides from the evaluations when a run stops early, and which model the nodes keep."""

from __future__ import annotations

import logging
import math
from pathlib import Path
from typing import Any, TypeGuard

from hierfl.cloud.files import write_file
from hierfl.config import Config
from hierfl.config.sections import Evaluate
from hierfl.errors import ConfigError
from hierfl.file_names import RunFiles
from hierfl.records.coverage import COVERAGE_KEY, MAX_MISSED_EVALUATIONS, Coverage, is_same_group
from hierfl.records.json_files import encode_record, find_record
from hierfl.records.metrics import NOISE_SUFFIX, Figures
from hierfl.records.run_models import find_last_model
from hierfl.records.summary import WorseModel
from hierfl.runs.repeated import find_repeated_start

log = logging.getLogger(__name__)

NOISE_MARGIN_STDS = 2.0
"""With noisy metrics, an earlier model stays only if it leads by so many noise deviations."""

_NO_METRIC_REASON = (
    "there were no metrics to compare. Set data.validation, or put test data at the cloud"
)
_OTHER_DEVICES_REASON = "other devices have evaluated the two models. Wait for the next run"


def find_former_metrics_file(config: Config, out: Path) -> Path | None:
    """Return the file for the start model's metrics; None unless that model is the one in use.

    A model of repeated runs is in use also if this cloud has lost these runs.
    """
    start = config.start_from
    if config.repeat is None or config.repeat.accept_worse or start is None:
        return None
    last = find_last_model(out.parent)
    is_last = last is not None and start.resolve() == last.resolve()
    return out / RunFiles.FORMER if is_last or find_repeated_start(config) else None


class ModelSelection:
    """Decides from the evaluations when a run stops, and which model the nodes keep.

    An evaluation for which a connected device was late decides nothing, however often that occurs.
    Only the last model must be judged even so. For it, and once a device has left, two models are
    compared on the devices that have evaluated both. When a device joins, the comparison starts
    again from the present model, because the best one was never tested on that device.

    With `repeat`, the previous run's (former) model is kept if the new model is worse. Both are
    evaluated on this run's held-out data; the former model is this run's first base.

    Args:
        settings: the metric and the criteria for stopping.
        former_metrics_file: see `find_former_metrics_file`. The metrics are stored in a file
            because a resumed run no longer has the former model.

    Attributes:
        former_metrics_file: the file for the previous run's metrics; None if this run need not beat
            that run.
        best: the round of the best model so far, and its value of the metric; None: no evaluation.
        best_coverage: the devices and samples on which that value was measured; None: unknown.
        kept_coverage: the same for the model that nodes would keep.
        late_evaluations: the number of evaluations for which a connected device was late.
        stop_reason: the reason for stopping early; "" while the run should continue.
    """

    def __init__(self, settings: Evaluate, former_metrics_file: Path | None = None) -> None:
        self.former_metrics_file = former_metrics_file
        self.best: tuple[int, float] | None = None
        self.best_coverage: Coverage | None = None
        self.kept_coverage: Coverage | None = None
        self.late_evaluations = 0
        self.stop_reason = ""
        self._settings = settings
        self._sign = 1 if settings.higher_is_better else -1
        self._evaluations_since_best = 0  # evaluations without an improvement
        self._kept_value: float | None = None  # the metric of the model that nodes would keep
        self._kept_loss: float | None = None
        self._best_noise = 0.0  # the standard deviation of the noise in the best value
        self._kept_noise = 0.0
        self._incomplete_evaluations = 0  # in a row, without some devices of `best_coverage`
        self._partial_evaluations = 0  # in a row, without some of the run's devices

    def list_compared_rounds(self) -> list[int]:
        """Return the rounds whose models the next model is compared with; 0: the last run's."""
        rounds = [0] if self.former_metrics_file is not None else []
        if self.best is not None and self._settings.compares:
            rounds.append(self.best[0])
        return rounds

    def add_evaluation(
        self, round_: int, metrics: Figures, coverage: Coverage | None = None, is_last: bool = False
    ) -> bool:
        """Handle an evaluation; return whether the model is the best so far.

        Args:
            round_: the round after which the model was evaluated; 0: it is the former model.
            metrics: the metrics; None or NaN stands for a value that is not finite.
            coverage: the devices and samples that the metrics cover; None: always the same.
            is_last: whether no round follows, or none did when the model was evaluated.

        Raises:
            ConfigError: if the task does not compute the metric.
            HierflError: if the metrics of the former model cannot be written.
        """
        if not round_ and self.former_metrics_file is not None:
            record = {**metrics, COVERAGE_KEY: coverage.to_json()} if coverage else metrics
            write_file(self.former_metrics_file, encode_record(record))
            return False
        metric = self._settings.metric
        if metric not in metrics:
            if not (metrics and self._settings.compares):
                return False
            known = ", ".join(metrics)
            raise ConfigError(
                "evaluate.metric", f"the task has no metric {metric!r}; it has {known}"
            )
        value = metrics[metric]
        noise = metrics.get(metric + NOISE_SUFFIX) or 0.0
        margin = NOISE_MARGIN_STDS * math.hypot(noise, self._best_noise)
        is_complete = self._covers_devices_of_best(coverage)
        self._incomplete_evaluations = 0 if is_complete else self._incomplete_evaluations + 1
        is_partial = coverage is not None and bool(coverage.missing)
        self._partial_evaluations = self._partial_evaluations + 1 if is_partial else 0
        is_best = False
        is_late = coverage is not None and bool(coverage.late)
        self.late_evaluations += is_late
        is_ignored = 0 < self._incomplete_evaluations <= MAX_MISSED_EVALUATIONS
        common = coverage.versus_best if coverage else None
        if is_late and not is_last:
            is_ignored = True
        elif is_late and common is not None and _is_finite(common.earlier):
            # A restarted cloud lacks this comparison, and the last model would win without one.
            is_ignored = False
        if is_ignored:
            log.debug("round %d: the model is not compared, because a device is late", round_)
        elif _is_finite(value) and self._replaces_best(round_, value, coverage, margin):
            is_best = True
            self.best = (round_, float(value))
            self.best_coverage = coverage
            self._best_noise = noise
            self._evaluations_since_best = 0
            self._incomplete_evaluations = 0
        else:
            self._evaluations_since_best += 1
        # Without a best model, nodes keep the last one.
        if is_best or self.best is None or not self._settings.keep_best:
            self._kept_value = value
            self._kept_loss = metrics.get("loss")
            self._kept_noise = noise
            self.kept_coverage = coverage
        if self.best is not None and not is_late:
            self._check_early_stopping(*self.best)
        return is_best

    def _covers_devices_of_best(self, coverage: Coverage | None) -> bool:
        """Return whether an evaluation lacks none of the devices that evaluated the best model."""
        best = self.best_coverage
        if coverage is None or best is None or is_same_group(coverage, best):
            return True
        # After a restart of the cloud, only the totals are known.
        return (coverage.versus_best or coverage).samples >= best.samples

    def _replaces_best(
        self, round_: int, value: float, coverage: Coverage | None, margin: float
    ) -> bool:
        """Return whether a model with a finite metric, raised by `margin`, becomes the best one."""
        if self.best is None:
            return True
        if coverage is None or is_same_group(coverage, self.best_coverage):
            return self._sign * value + margin > self._sign * self.best[1]
        common = coverage.versus_best
        # The best model was never tested on a device that is back.
        is_back = self.best_coverage is not None and coverage.devices > self.best_coverage.devices
        if common and not is_back and not common.has_joined and _is_finite(common.earlier):
            new = common.new
            return _is_finite(new) and self._sign * new + margin > self._sign * common.earlier
        if self._settings.decides or self._settings.keep_best:
            log.warning(
                "round %d: the search for the best model starts again, because the model of round "
                "%d was evaluated on other devices or samples",
                round_,
                self.best[0],
            )
        return True

    def _check_early_stopping(self, round_: int, best: float) -> None:
        metric = self._settings.metric
        target = self._settings.stop_at
        patience = self._settings.patience
        gap = self.best_coverage.describe_gap() if self.best_coverage else ""
        when = f"{best:.6g}{gap} after round {round_}"
        # A value that lacks devices counts only once these have stayed away.
        is_final = not gap or self._partial_evaluations > MAX_MISSED_EVALUATIONS
        if target is not None and is_final and self._sign * (best - target) >= 0:
            self.stop_reason = f"{metric} has reached {target:g}: {when}"
        elif patience is not None and self._evaluations_since_best >= patience:
            self.stop_reason = f"{metric} has not improved for {patience} evaluations; best: {when}"

    def _read_former_record(self) -> dict[str, Any]:
        if self.former_metrics_file is None:
            return {}
        return find_record(self.former_metrics_file, dict[str, Any]) or {}

    def read_former_coverage(self) -> Coverage | None:
        """Return the devices and samples on which this run has evaluated the former model."""
        return Coverage.from_record(self._read_former_record())

    def find_regression(self) -> WorseModel | None:
        """Return `Summary.worse_than_former` unless the metric is as good as the former model's."""
        if self.former_metrics_file is None:
            return None
        metric = self._settings.metric
        record = self._read_former_record()
        former = record.get(metric)
        former_noise = record.get(metric + NOISE_SUFFIX) or 0.0
        new = self._kept_value
        if metric not in record:
            return {"metric": metric, "reason": _NO_METRIC_REASON}
        if not _is_finite(former) and _is_finite(new):
            return None
        kept = self.kept_coverage
        is_comparable = is_same_group(kept, Coverage.from_record(record))
        losses = record.get("loss"), self._kept_loss
        if not _is_finite(former) and is_comparable and _is_finite(losses[0]):
            # The metric is undefined for both models, as r2 is for equal targets.
            if _is_finite(losses[1]) and losses[1] <= losses[0]:
                return None
            return {"metric": "loss", "former": losses[0], "new": losses[1]}
        if _is_finite(new) and kept is not None and not is_comparable:
            common = kept.versus_former
            if common is None or not _is_finite(common.earlier):
                return {"metric": metric, "reason": _OTHER_DEVICES_REASON}
            former = common.earlier
            new = common.new
        margin = NOISE_MARGIN_STDS * math.hypot(self._kept_noise, former_noise)
        if _is_finite(new) and _is_finite(former) and self._sign * (new - former) + margin >= 0:
            return None
        return {"metric": metric, "former": former, "new": new}


def _is_finite(value: float | None) -> TypeGuard[float]:
    return value is not None and math.isfinite(value)
