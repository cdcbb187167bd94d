"""Writes the run folder while the cloud trains: metrics, models and the summary."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from hierfl.cloud.evaluation import ModelEvaluation
from hierfl.cloud.files import add_result_warnings, write_file, write_summary
from hierfl.cloud.idle_cores import describe_idle_cores
from hierfl.cloud.initial_state import CloudInitialState
from hierfl.cloud.metrics_file import MetricsFile
from hierfl.cloud.model_checks import ModelChecks
from hierfl.cloud.network_account import NetworkAccount
from hierfl.cloud.pace_advice import add_pace_advice
from hierfl.cloud.privacy_account import RunPrivacyAccount
from hierfl.cloud.selection import ModelSelection
from hierfl.cloud.views.base import RoundEvaluated, RunFinished, TrainingStarted, View, Waiting
from hierfl.cloud.views.state import RunState
from hierfl.config import Config
from hierfl.config.secrets import choose_file_mode
from hierfl.file_names import RunFiles
from hierfl.findings import Finding
from hierfl.learning.inference.usage import choose_python_usage
from hierfl.learning.models.weights_file import to_safetensors
from hierfl.learning.runtime.thread_counts import count_useful_threads
from hierfl.learning.training.conversion_notes import list_conversion_notes
from hierfl.learning.training.start_split import has_changed_split
from hierfl.link.traffic import FaultCounts
from hierfl.planning.algorithm_advice import advise_on_algorithm
from hierfl.planning.forecast import forecast_traffic
from hierfl.planning.privacy import PrivacyAccountant
from hierfl.protocol.vectors import hash_model
from hierfl.records.baseline import BaselineRecord
from hierfl.records.coverage import COVERAGE_KEY, MAX_MISSED_EVALUATIONS, Coverage, is_same_group
from hierfl.records.description import ModelDescription, SplitHistory, locate_description
from hierfl.records.json_files import nan_to_none, write_record
from hierfl.records.metrics import (
    Figures,
    RoundMetrics,
    Worst,
    choose_main_metric,
    get_column_name,
    get_line_columns,
    get_line_metrics,
    get_metric_columns,
)
from hierfl.records.summary import Summary, WorseModel
from hierfl.records.warnings import describe_worse_model
from hierfl.rounds.runner import RoundRunner
from hierfl.rounds.state import ParentState, RoundResult
from hierfl.runs.device_shares import (
    compute_device_shares,
    describe_unheard_data,
    describe_waiting_remedy,
)
from hierfl.runs.interface_counters import read_interface_counters
from hierfl.runs.missing_metric import explain_missing_metric
from hierfl.runs.model_folder import build_model_json
from hierfl.runs.participation import (
    count_connected_devices,
    count_participating_nodes,
    describe_missed_rounds,
    drop_unused_names,
)
from hierfl.runs.result_warnings import ResultWarnings
from hierfl.runs.work_history import WorkHistory
from hierfl.telemetry.tier_traffic import TierTraffic

log = logging.getLogger(__name__)

EnergyReader = Callable[[], Mapping[str, Any]]
"""Returns the energy so far, like `RunCosts.summarize_energy`."""


class RunWriter:
    """Writes metrics, models and the summary to the run folder, and sends events to a `View`.

    Args:
        config: the federation's resolved configuration.
        initial: holds the model object that is used for saving; its values get overwritten.
        out: the folder, which exists.
        view: receives each round and the end of the run.
        clock: returns the run's time in seconds.
        read_energy: returns the energy of a simulated run; None: the nodes report their power.
        network: counts the IP bytes; None: the IP bytes are unknown.
        warnings: the warnings about the result; None: a new list, which `view` shows.
        work_history: the nodes' measured times, for the advice on slow devices; None: unknown.

    Attributes:
        privacy_account: counts the privacy budget over all runs; None without noise.

    Raises:
        HierflError: from any method, if the folder cannot be written to.
        ConfigError: if the privacy budget cannot be computed, or is exceeded.
    """

    def __init__(
        self,
        config: Config,
        initial: CloudInitialState,
        out: Path,
        view: View,
        clock: Callable[[], float],
        read_energy: EnergyReader | None = None,
        network: NetworkAccount | None = None,
        warnings: ResultWarnings | None = None,
        work_history: WorkHistory | None = None,
    ) -> None:
        self._work_history = work_history
        self._algorithm = initial.plan.algorithm
        self._network = network
        self._config = config
        self._tree = config.tree
        self._out = out
        self._view = view
        self._clock = clock
        self._read_energy = read_energy
        self._model = initial.model
        self._device_examples = initial.device_examples
        self._facts = initial.task.facts
        self._descent = initial.descent
        self._split_history = SplitHistory(
            has_changed=has_changed_split(config), has_device_data=initial.has_device_data
        )
        self._usable_by = choose_python_usage(initial.task)
        self._conversions = list_conversion_notes(initial.task)
        self._warnings = warnings or ResultWarnings(out, lambda line: view.handle(Waiting(line)))
        self._model_checks = ModelChecks(initial, self._warnings)
        self._algorithm_advice = advise_on_algorithm(config, initial.class_skew)
        self._run_state = view if isinstance(view, RunState) else None
        self._forecast = forecast_traffic(config, initial.plan)
        self._privacy_spending = PrivacyAccountant(config) if config.is_noisy else None
        self.privacy_account = (
            RunPrivacyAccount(config, out, initial.run_id) if config.is_noisy else None
        )
        self._unevaluated_rounds: dict[int, RoundMetrics] = {}
        self._steps = 0
        self._earlier_wall_s = 0.0
        self._started_at = clock()
        if not (out / RunFiles.CONFIG).exists():
            write_file(
                out / RunFiles.CONFIG, config.to_yaml().encode(), mode=choose_file_mode(config)
            )
        self._metrics_file = MetricsFile(out / RunFiles.METRICS)
        # The facts are needed to load the model.
        write_file(out / RunFiles.FACTS, self._facts.to_bytes() + b"\n")

    @property
    def last_written_round(self) -> int:
        """The last round with a line in metrics.jsonl; 0: there is none."""
        return int(self._metrics_file.last_line.get("round", 0))

    def resume_metrics(self, last_round: int) -> list[dict[str, Any]]:
        """Return the lines of metrics.jsonl up to `last_round`, and delete the later lines."""
        lines = self._metrics_file.resume(last_round)
        if self._run_state is not None:
            self._run_state.restore_rounds(lines)
        if self._network is not None:
            self._network.resume_from(self._metrics_file.last_line)
        if lines:
            self._steps = lines[-1]["steps"]
            self._earlier_wall_s = lines[-1]["wall_s"]
            self._started_at = self._clock() - self._earlier_wall_s
        return lines

    def start_clock(self) -> None:
        """Start timing the training; call this when all nodes have the initial global model."""
        self._started_at = self._clock() - self._earlier_wall_s
        self._view.handle(TrainingStarted(self._forecast, self._earlier_wall_s))

    def record_round(self, result: RoundResult, state: ParentState) -> None:
        """Store a round's training result until `write_round_metrics` gets its evaluation.

        Args:
            result: the result.
            state: the cloud's state after this round.
        """
        missed = drop_unused_names(self._tree, state.missed_rounds, result.round)
        shares = compute_device_shares(
            self._config, state.turnout, state.device_samples, state.missed_rounds
        )
        total_mean_steps = self._steps + result.mean_steps
        self._steps = total_mean_steps if result.steps else self._config.steps_after(result.round)
        self._unevaluated_rounds[result.round] = RoundMetrics(
            round=result.round,
            steps=self._steps,
            edge_steps=result.steps or None,
            wall_s=round(self._clock() - self._started_at, 3),
            figures={},
            train_loss=result.loss if self._config.report_loss else None,
            lr=result.lr,
            bytes=result.traffic.count_by_link("payload"),
            quorum=result.voters,
            away=result.away or None,
            openers=result.openers,
            quantities=result.quantities or None,
            strategy_metrics=result.strategy_metrics or None,
            absent=[name for name in result.absent if name in missed] or None,
            missed_rounds=missed or None,
            device_shares=shares or None,
            wire=read_interface_counters(),
            node_costs=self._collect_node_costs() or None,
            network_bytes=self._count_network_bytes(result.traffic),
        )

    def _count_network_bytes(self, traffic: TierTraffic) -> dict[str, int] | None:
        if self._network is None:
            return None
        return self._network.count_bytes(*map(traffic.count_by_link, ("payload", "frames")))

    def _collect_node_costs(self) -> Mapping[str, Any]:
        if self._read_energy is not None:
            return self._read_energy()
        state = self._run_state
        return state.costs.pop_line_fields(state.seconds) if state else {}

    def report_model_warnings(self, rounds: RoundRunner) -> None:
        """Show what the devices have found out about the model in the round that has ended."""
        self._model_checks.check_round(rounds)

    def write_round_metrics(self, evaluation: ModelEvaluation) -> None:
        """Append an evaluated round to metrics.jsonl, and inform the view."""
        spent = (
            self._privacy_spending.compute_epsilon_after(evaluation.round)
            if self._privacy_spending
            else None
        )
        trained = self._unevaluated_rounds.pop(evaluation.round)
        metrics = replace(
            trained, figures=evaluation.metrics, worst=evaluation.worst, epsilon=spent
        )
        if evaluation.baselines is not None:
            # Before the round's line: a restart does not evaluate such a round again.
            self._write_baselines(evaluation.baselines)
        if evaluation.coverage is not None:
            metrics = replace(metrics, evaluated_on=evaluation.coverage.to_json())
        self._metrics_file.append(metrics.to_json())
        self._view.handle(RoundEvaluated(metrics))
        self._model_checks.check_evaluated_model(evaluation.round)

    def _write_baselines(self, record: BaselineRecord, name: str = RunFiles.BASELINE) -> None:
        """Write the metrics of the trivial baselines to a file of the run folder.

        A failure is only logged: the run goes on without the file, and readers ignore the record of
        an older round.
        """
        try:  # `write_summary` syncs the file
            write_record(self._out / name, record.model_dump(exclude_none=True), durable=False)
        except OSError as error:
            log.info("round %d: cannot write %s: %s", record.round, name, error.strerror)

    def save_best_model(self, evaluation: ModelEvaluation) -> None:
        """Write the best model so far, with its baselines and the counts of its classes."""
        self.save_model(RunFiles.BEST_WEIGHTS, evaluation)
        if evaluation.baselines is not None:
            self._write_baselines(evaluation.baselines, RunFiles.BEST_BASELINE)

    def save_model(
        self, name: str, evaluation: ModelEvaluation, write: Callable[..., None] = write_file
    ) -> str:
        """Write a model as safetensors with a JSON description; return its SHA-256 in hex.

        Args:
            name: the name of the weights file in the run folder.
            evaluation: the model and its metrics.
            write: called with a file's path and the pieces of its content.
        """
        file = self._out / name
        sha256 = hash_model(evaluation.base)
        self._model.use(evaluation.base)
        self._model.set_buffers(evaluation.buffers)
        self._model.enter()
        write(file, *to_safetensors(self._model.module))
        if evaluation.coverage is not None:
            self._split_history.kinds = sorted(evaluation.coverage.split or ())
        is_best = name == RunFiles.BEST_WEIGHTS
        coverage = evaluation.coverage
        details = ModelDescription(
            round=evaluation.round,
            # With `personal`, the metrics are those of the devices' own models.
            metrics={} if self._config.personal and not is_best else evaluation.metrics,
            evaluated_on=coverage.to_counts() if coverage and coverage.missing else None,
            model_sha256=sha256,
            is_preferred=(is_best and self._config.evaluate.prefer_best) or None,
            descent=self._descent,
            split_history=self._split_history,
        )
        write(locate_description(file), build_model_json(self._config, self._facts, details))
        return sha256

    def _summarize_privacy(self, rounds: int) -> dict[str, float] | None:
        """Return the budget that this run has spent, and the total; None without noise."""
        if self._privacy_spending is None or self.privacy_account is None:
            return None
        total = self.privacy_account.compute_total_epsilon()
        return self._privacy_spending.summarize_budget(rounds) | {"total_epsilon": total}

    def write_results(
        self,
        state: ParentState,
        traffic: TierTraffic,
        faults: FaultCounts,
        selection: ModelSelection,
        unchanged: Sequence[str],
        worse: WorseModel | None,
        adapt: Callable[[int], Mapping[str, Any] | None] = lambda devices: None,
        evaluation_wait_s: float = 0.0,
    ) -> None:
        """Write the last model, which is in `state`, the report, and the `Summary`.

        `adapt` gets the number of devices, and returns `Summary.adaptation`. `adapt` is called once
        the model is saved, and its time does not count as training. For `evaluation_wait_s`, see
        `describe_idle_cores`.
        """
        wall = self._clock() - self._started_at
        wire_bytes = read_interface_counters()
        config = self._config
        last = self._metrics_file.last_line
        rounds = state.round - 1
        has_round_time = "edge_steps" in get_line_columns(last)
        steps = last["steps"] if has_round_time else config.steps_after(rounds)
        coverage = Coverage.from_record(last)
        final = ModelEvaluation(
            rounds, state.base, state.buffers, get_line_metrics(last), coverage=coverage
        )
        sha256 = self.save_model(RunFiles.WEIGHTS, final)
        self._model_checks.check_evaluated_model(rounds, is_final=True)
        sent = traffic.count_by_link("payload")
        best = self._summarize_best_evaluation(selection, coverage)
        tree = self._tree
        missed = drop_unused_names(tree, state.missed_rounds, rounds)
        summary = Summary(
            algorithm=config.algorithm.name,
            model=config.model_name,
            parameters=self._model.layout.d,
            devices=count_participating_nodes(tree.devices, state.missed_rounds, rounds),
            edges=count_participating_nodes(tree.clusters, state.missed_rounds, rounds),
            missed_rounds=missed or None,
            absences=describe_missed_rounds(tree, missed, rounds) or None,
            rounds=rounds,
            steps=steps,
            figures=final.metrics,
            main_metric=_choose_summary_metric(final.metrics, config),
            worst=Worst(**last["worst"]) if "worst" in last else None,
            stopped=selection.stop_reason if rounds < config.algorithm.rounds else None,
            best=best,
            wall_s=round(wall, 3),
            steps_per_s=round(steps / last["wall_s"], 3),
            model_sha256=sha256,
            bytes=sent,
            float32=self._forecast.estimate_float32_bytes(sent),
            messages=traffic.count_by_link("messages"),
            faults=asdict(faults),
            wire=wire_bytes,
            metrics_missing=rounds - self._metrics_file.line_count or None,
            privacy=self._summarize_privacy(rounds),
            conversions=self._conversions or None,
            algorithm_advice=self._algorithm_advice or None,
            usable_by=self._usable_by,
            unchanged=unchanged or None,
            worse_than_former=worse,
            simulated=config.is_simulated or None,
            node_costs=self._summarize_simulated_energy(),
            evaluated_on=coverage.to_counts() if coverage else None,
            split=coverage.split if coverage else None,
        )
        self._warn_of_late_evaluations(selection, coverage)
        summary = self._add_device_shares(summary, state)
        summary = self._add_advice(summary, state, wall, evaluation_wait_s)
        if summary.is_unjudged:
            summary = replace(summary, figures={}, worst=None, best=None)
        if worse is not None:
            log.warning("%s", describe_worse_model(worse))
        else:
            summary = replace(summary, adaptation=adapt(summary.devices))
        # Only now, because adapting takes requests, too.
        summary = self._add_network_bytes(summary, state, traffic)
        summary = add_result_warnings(self._out, summary, self._warnings.findings)
        write_summary(self._out, summary)
        self._view.handle(RunFinished(summary))

    def _summarize_best_evaluation(
        self, selection: ModelSelection, last_coverage: Coverage | None
    ) -> dict[str, Any] | None:
        """Return the round and the metric of the best model; None if no models were compared."""
        if selection.best is None or not self._config.evaluate.compares:
            return None
        metric = self._config.evaluate.metric
        # A user's metric named `round` would overwrite the round in the summary.
        key = get_column_name(metric) if metric == "round" else metric
        best: dict[str, Any] = dict(zip(("round", key), selection.best, strict=True))
        if selection.best_coverage and not is_same_group(selection.best_coverage, last_coverage):
            best[COVERAGE_KEY] = selection.best_coverage.to_counts()
        return best

    def _warn_of_late_evaluations(self, selection: ModelSelection, last: Coverage | None) -> None:
        """Warn if late devices are lacking in the final metrics, or have prevented decisions."""
        settings = self._config.evaluate
        problems = []
        if last is not None and last.late:
            problems.append(f"the last model was evaluated{last.describe_gap()}")
        # One evaluation that is lost on a busy machine changes little.
        is_often = selection.late_evaluations > MAX_MISSED_EVALUATIONS
        if is_often and (settings.decides or settings.keep_best):
            problems.append(
                f"{selection.late_evaluations:,} evaluations lacked late devices, and so could "
                "neither stop the run nor choose its best model"
            )
        if problems:
            remedy = describe_waiting_remedy(self._config, is_evaluation=True)
            finding = Finding("late-evaluations", "; ".join(problems), remedy)
            self._warnings.add(finding, is_shown=True)  # the closing passage follows

    def _add_device_shares(self, summary: Summary, state: ParentState) -> Summary:
        """Return the summary with the devices' shares, and warn if much data had little say."""
        shares = compute_device_shares(
            self._config, state.turnout, state.device_samples, state.missed_rounds
        )
        if warning := describe_unheard_data(self._config, shares, state.missed_rounds):
            self._warnings.add(Finding("unheard-data", warning), is_shown=True)  # at the end
        by_device = {name: asdict(share) for name, share in shares.items()}
        return replace(summary, device_shares=by_device or None)

    def _summarize_simulated_energy(self) -> Mapping[str, Any] | None:
        """Return the energy of a simulated run; None if no energy is simulated."""
        if self._read_energy is None:
            return None
        return self._read_energy() or None

    def _add_advice(
        self, summary: Summary, state: ParentState, wall_s: float, evaluation_wait_s: float
    ) -> Summary:
        """Return the summary with the advice on threads, slow devices and a missing metric."""
        config = self._config
        if count_useful_threads(config, self._model.module, self._facts) > 1:
            advice = describe_idle_cores(config, self._out, wall_s, evaluation_wait_s)
            summary = replace(summary, idle_cores=advice)
        samples = self._device_examples or state.device_samples
        summary = add_pace_advice(summary, config, self._algorithm, self._work_history, samples)
        if config.privacy is not None and not summary.figures:
            summary = replace(summary, no_metric=explain_missing_metric(config))
        return summary

    def _add_network_bytes(
        self, summary: Summary, state: ParentState, traffic: TierTraffic
    ) -> Summary:
        """Return the summary with the run's IP bytes so far, if these bytes are known."""
        if self._network is None:
            return summary
        return replace(
            summary,
            network_bytes=self._count_network_bytes(traffic),
            network_estimated=self._network.is_estimate or None,
            connected_devices=count_connected_devices(
                self._tree.devices, self._find_joined_nodes(), state.missed_rounds, summary.rounds
            ),
        )

    def _find_joined_nodes(self) -> set[str]:
        if self._run_state is None or self._config.runtime == "memory":  # it has no connections
            return {*self._tree.devices} - self._tree.later
        return self._run_state.joined_nodes


def _choose_summary_metric(metrics: Figures, config: Config) -> str | None:
    """Return `Summary.main_metric`; None if a metric is not finite, or if none could lead."""
    if None in nan_to_none(metrics).values():
        return None
    metric = choose_main_metric(get_metric_columns(metrics), config.evaluate.metric)
    return None if metric == "train_loss" else metric
