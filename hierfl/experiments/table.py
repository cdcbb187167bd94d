"""Builds the table of an experiment's metrics and traffic, as numbers and as text.

`build_comparison_table` and `build_sweep_table` make the tables of `hierfl compare` and `hierfl
sweep`, and `ExperimentTable.write` writes them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

from hierfl.config import Config
from hierfl.errors import ConfigError
from hierfl.experiments.code_versions import describe_code_versions
from hierfl.experiments.equal_time import TIME_KEY, describe_given_time
from hierfl.experiments.limited_weights import describe_limited_weights
from hierfl.experiments.partial_metrics import describe_partial_metrics
from hierfl.experiments.rate_notes import describe_untuned_rates
from hierfl.experiments.table_formats import (
    CodeCell,
    _format_markdown_cell,
    format_latex_table,
    format_markdown_table,
)
from hierfl.experiments.table_machines import MachineColumns, is_on_hosts
from hierfl.experiments.table_targets import TargetColumns
from hierfl.experiments.trials import ExperimentTrial, filter_trials, list_setting_values
from hierfl.file_names import RunFiles
from hierfl.quoting import format_csv_line
from hierfl.records.json_files import dump_strict_json
from hierfl.records.metrics import ACCURACY_SUFFIXES, METRIC_MODES, get_column_name, read_metrics
from hierfl.records.summary import Summary
from hierfl.report.sections import list_metric_columns
from hierfl.runs.folder import report_write_errors
from hierfl.runs.results import Metrics, load_run_result
from hierfl.units import format_count

ACCURACY = "accuracy"
LOSS = "loss"
SEED = "seed"

SETTING_COLUMNS = ("algorithm", "lr", "rounds")
"""The columns of a comparison that come before the splits' columns."""

TOPOLOGY_SPLIT = "topology"
"""The split that keeps the topology's own `data.partition`."""

MEGABYTES_NOTE = "MB: payload of a device in the whole run, up and down."
SECONDS_NOTE = "Seconds: the simulated time of a run."
MEASURED_SECONDS_NOTE = "Seconds: the measured time of a run, from its first step."

RESERVED_COLUMNS = frozenset(
    {"std", "split", "bits_up", "round_steps", "setting", "runs", "failed", "algorithm", "rounds"}
    | {"label"}
)
"""The keys of table.json and table.csv; a metric with such a name is stored as `metric.NAME`."""


@dataclass(frozen=True)
class ExperimentTable:
    """The result table of an experiment, with its content for each output format.

    Attributes:
        json_content: the content of table.json.
        records: the rows of table.csv, column -> value, with unrounded numbers.
        notes: the lines above the table; the notes, the header and the cells are plain text.
        header: the names of the columns.
        rows: the cells.
        failed: the reason for each run without a result, by folder name.
    """

    json_content: Any
    records: Sequence[Mapping[str, object]]
    notes: Sequence[str]
    header: Sequence[str]
    rows: Sequence[Sequence[str]]
    failed: Mapping[str, str] = field(default_factory=dict)

    @property
    def text(self) -> str:
        """The notes and the table in Markdown."""
        header, *rows = ([*map(_format_markdown_cell, row)] for row in (self.header, *self.rows))
        failures = _format_failure_notes(self.failed, _format_markdown_cell)
        notes = [*map(_format_markdown_cell, self.notes), *failures]
        return "\n".join([*notes, "", format_markdown_table(header, rows), ""])

    def list_plain_notes(self) -> list[str]:
        """Return the notes, and a note for each reason why runs have no result, as plain text."""
        return [*self.notes, *_format_failure_notes(self.failed, str)]

    def write(self, folder: Path) -> str:
        """Write table.md, table.json, table.csv and table.tex to a folder; return the Markdown.

        Raises:
            HierflError: if a file cannot be written.
        """
        columns = [*self.records[0]]
        rows: list[Sequence[object]] = [columns]
        rows += [[record.get(column) for column in columns] for record in self.records]
        files = {
            "md": self.text,
            "json": dump_strict_json(self.json_content, indent=2) + "\n",
            "csv": "".join(format_csv_line(row, end="\n") for row in rows),
            "tex": format_latex_table(self.header, self.rows) + "\n",
        }
        with report_write_errors(folder):
            for ending, content in files.items():
                file = folder / f"table.{ending}"
                file.write_text(content, encoding="utf-8", errors="backslashreplace")
        return self.text


@dataclass(frozen=True)
class _TableRow:
    """One row of an experiment's table, in each output format.

    Attributes:
        json_content: the row's entry in table.json.
        records: the row's lines in table.csv; a comparison has a line for each split.
        cells: the row's cells in the Markdown and LaTeX tables.
    """

    json_content: dict[str, Any]
    records: list[dict[str, object]]
    cells: list[str]


@dataclass(frozen=True)
class _ComparisonColumns:
    """The choice of columns that all rows of a comparison share.

    Attributes:
        metrics: the metrics that the table shows.
        has_labels: whether the user has labelled a row.
        default_metric: the accuracy or the loss, which table.json and table.csv always have.
        splits: the value of `data.partition` of each split, by the split's name.
        is_timed: whether there is a column of seconds.
        target: the columns of `--target`; None without that option.
        machines: the columns of `--hosts`; None without that option.
    """

    metrics: Sequence[str]
    has_labels: bool
    default_metric: str
    splits: Mapping[str, Mapping[str, Any]]
    is_timed: bool
    target: TargetColumns | None
    machines: MachineColumns | None

    @property
    def keeps_partition(self) -> bool:
        """Whether the topology's own `data.partition` is the only split."""
        return [*self.splits] == [TOPOLOGY_SPLIT]


@dataclass(frozen=True)
class _SweepColumns:
    """The choice of columns that all rows of a sweep share.

    Attributes:
        varied: the keys of the topology that have several values, apart from the seed.
        has_accuracy: whether there is a column of accuracies.
        extra: the names of further metrics; see `_list_extra_columns`.
        target: the columns of `--target`; None without that option.
        machines: the columns of `--hosts`; None without that option.
    """

    varied: Sequence[str]
    has_accuracy: bool
    extra: Sequence[str]
    target: TargetColumns | None
    machines: MachineColumns | None


def build_comparison_table(
    trials: Sequence[ExperimentTrial], target: float | None = None, metrics: Sequence[str] = ()
) -> ExperimentTable:
    """Return the table of a finished comparison: a row for each algorithm, a column for each split.

    The table shows the metrics of `choose_table_metrics`. The JSON and CSV data have these and the
    default metric, and a row's `label` if the trials have one. Accuracies are final accuracies from
    0 to 1. `std` is the sample standard deviation over seeds, or null for one seed. For `bits_up`
    and `bytes` see `compute_uplink_bits` and `RunOutcome.device_payload`. `failed` has the reason
    for each failed run, by folder name. With a `target`, `to_target` has the result of
    `TargetColumns.measure_costs` for each split.

    Raises:
        ConfigError: if no run has one of `metrics`.
    """
    config, first = next(
        (trial.config, summary) for trial in trials if (summary := trial.read_summary())
    )
    seeds = list_setting_values(trials, SEED)
    failed = collect_failures(trials)
    splits = {trial.setting["split"]: dump_partition(trial.config) for trial in trials}
    columns = _ComparisonColumns(
        metrics=choose_table_metrics(trials, metrics),
        has_labels=any(trial.label for trial in trials),
        default_metric=choose_default_metric(trials),
        splits=splits,
        is_timed=has_comparable_times(trials),
        target=_make_target_columns(trials, target),
        machines=MachineColumns.from_trials(trials),
    )
    rows = {
        name: _build_algorithm_row(name, filter_trials(trials, algorithm=name), columns)
        for name in list_setting_values(trials, "algorithm")
    }
    json_content = {
        "name": config.name,
        "dataset": config.data_name,
        "validation": config.data.validation,
        "model": first.model,
        "parameters": first.parameters,
        "edges": first.edges,
        "devices": first.devices,
        "seeds": [int(seed) for seed in seeds],
        "splits": splits,
        "algorithms": {name: row.json_content for name, row in rows.items()},
        "failed": failed,
    }
    notes = [
        f"{_describe_training(config, first)}; {format_count(first.edges, 'edge')}, "
        f"{format_count(first.devices, 'device')}.",
        _format_metric_note(columns.metrics, config, seeds),
        *_list_comparison_notes(trials, columns),
    ]
    header = _build_comparison_header(columns)
    records = [record for row in rows.values() for record in row.records]
    cells = [row.cells for row in rows.values()]
    return ExperimentTable(json_content, records, notes, header, cells, failed)


def choose_table_metrics(trials: Sequence[ExperimentTrial], metrics: Sequence[str]) -> list[str]:
    """Return the column names of the metrics that the user has chosen, or the ranking metric.

    Raises:
        ConfigError: if no run has one of `metrics`.
    """
    known = [name for trial in trials for name in read_final_metrics(trial)]
    return resolve_metric_columns(metrics, known, "--metrics") or [get_ranking_metric(*trials)]


def resolve_metric_columns(metrics: Sequence[str], known: Sequence[str], option: str) -> list[str]:
    """Return the name in `known` of each metric that the user has given in `option`.

    Raises:
        ConfigError: if a metric is not among the `known` columns.
    """
    columns = [name if name in known else get_column_name(name) for name in metrics]
    for metric, column in zip(metrics, columns, strict=True):
        if column not in known:
            raise ConfigError(
                option,
                f"the runs have no metric {metric!r}",
                f"They have {', '.join(dict.fromkeys(known))}. Finished runs are not repeated.",
            )
    return [*dict.fromkeys(columns)]


def _describe_training(config: Config, summary: Summary) -> str:
    """Return the model with its size, and the data unless the same task brings both."""
    model = f"{summary.model} ({format_count(summary.parameters, 'parameter')})"
    return model if config.data_name == summary.model else f"{model} on {config.data_name}"


def _build_algorithm_row(
    name: str, trials: Sequence[ExperimentTrial], columns: _ComparisonColumns
) -> _TableRow:
    """Return a comparison's row for one algorithm, given the trials of that algorithm."""
    label = trials[0].label
    labelled = {"label": label or name} if columns.has_labels else {}
    default_metric = columns.default_metric
    trials_by_split = {split: filter_trials(trials, split=split) for split in columns.splits}
    scores = {
        key: {split: summarize_final_metric(seeds, key) for split, seeds in trials_by_split.items()}
        for key in dict.fromkeys([default_metric, *columns.metrics])
    }
    rounds, steps = _count_rounds_and_steps(trials)
    settings = {"lr": _find_max_learning_rate(trials[0]), "rounds": rounds}
    sent = _compute_mean_traffic(trials, columns.is_timed)
    json_content: dict[str, Any] = {**labelled, **settings, "round_steps": steps, **sent}
    json_content |= {get_metric_key(key): by_split for key, by_split in scores.items()}
    if columns.machines:
        json_content |= columns.machines.measure_costs(trials)
    records = []
    target_cells = []
    for split, split_trials in trials_by_split.items():
        score = scores[default_metric][split]
        record: dict[str, object] = {
            "algorithm": name,
            **labelled,
            "split": split,
            default_metric: score["mean"],
            "std": score["std"],
            **settings,
            **sent,
            "round_steps": steps,
        }
        for metric in columns.metrics:
            if metric != default_metric:
                record[get_metric_key(metric)] = scores[metric][split]["mean"]
                record[f"{metric}_std"] = scores[metric][split]["std"]
        if columns.machines:
            record.update(columns.machines.measure_costs(split_trials))
        if columns.target:
            costs = columns.target.measure_costs(split_trials)
            json_content.setdefault("to_target", {})[split] = costs
            record.update(costs)
            target_cells += columns.target.format_cells(costs, len(split_trials))
        records.append(record)
    cells = [
        label or CodeCell(name),
        format_number(settings["lr"], 6),
        f"{rounds} x {steps}" if rounds else "-",
        *(
            format_mean_and_std(score, metric)
            for metric in columns.metrics
            for score in scores[metric].values()
        ),
        format_number(sent["bits_up"], 3),
        format_megabytes(sent["bytes"]),
        *([format_number(sent["wall_s"], 5)] if columns.is_timed else []),
        *(columns.machines.format_cells(trials) if columns.machines else []),
        *target_cells,
    ]
    return _TableRow(json_content, records, cells)


def _count_rounds_and_steps(trials: Sequence[ExperimentTrial]) -> tuple[int | None, int | None]:
    """Return the rounds that a finished trial took, and an edge's steps in one, as rounded means.

    The topology does not tell these with `round_time` or early stopping. Both are None if no trial
    has finished.
    """
    summaries = [summary for trial in trials if (summary := trial.read_summary())]
    if not summaries:
        return None, None
    rounds = fmean(summary.rounds for summary in summaries)
    steps = fmean(summary.steps for summary in summaries)
    return round(rounds), round(steps / rounds)


def _compute_mean_traffic(
    trials: Sequence[ExperimentTrial], is_timed: bool
) -> dict[str, float | None]:
    """Return the finished trials' mean `bits_up` and `bytes` and, if `is_timed`, `wall_s`."""
    summaries = [summary for trial in trials if (summary := trial.read_summary())]
    means = {
        "bits_up": compute_mean([*map(compute_uplink_bits, summaries)]),
        "bytes": compute_mean(
            [trial.read_outcome().device_payload for trial in trials if trial.read_summary()]
        ),
    }
    if is_timed:
        means["wall_s"] = compute_mean([summary.wall_s for summary in summaries])
    return means


def _list_comparison_notes(
    trials: Sequence[ExperimentTrial], columns: _ComparisonColumns
) -> list[str]:
    """Return the notes that explain a comparison's columns, and what limits the comparison."""
    splits = columns.splits
    if columns.keeps_partition:
        splits_note = f"Partition: {format_partition(splits[TOPOLOGY_SPLIT])}."
    else:
        splits_text = "; ".join(f"{name}: {format_partition(how)}" for name, how in splits.items())
        splits_note = f"Splits: {splits_text}."
    seconds_notes = []
    if columns.is_timed:
        is_simulated = trials[0].config.is_simulated
        seconds_notes.append(SECONDS_NOTE if is_simulated else MEASURED_SECONDS_NOTE)
    labels = {trial.label: trial.setting["algorithm"] for trial in trials if trial.label}
    rows_text = "; ".join(f"{label} is {name}" for label, name in labels.items())
    return [
        *([f"Rows: {rows_text}."] if labels else []),
        splits_note,
        "Rounds: the rounds that were taken x the mean steps of an edge in a round.",
        "Bits up: payload from a device to its edge, per coordinate and step.",
        MEGABYTES_NOTE,
        *seconds_notes,
        *describe_given_time(trials),
        *describe_untuned_rates(trials),
        *describe_partial_metrics(trials),
        *describe_limited_weights(trials),
        *describe_code_versions(trials),
        *(columns.machines.notes if columns.machines else []),
        *([columns.target.note] if columns.target else []),
    ]


def _build_comparison_header(columns: _ComparisonColumns) -> list[str]:
    if columns.keeps_partition:
        scores = [*columns.metrics]
    elif len(columns.metrics) == 1:
        scores = [*columns.splits]
    else:
        scores = [f"{metric} ({split})" for metric in columns.metrics for split in columns.splits]
    header = [*SETTING_COLUMNS, *scores, "bits up", "MB"]
    if columns.is_timed:
        header.append("seconds")
    if columns.machines:
        header += columns.machines.header.values()
    if columns.target:
        for split in columns.splits:
            suffix = f" ({split})" if len(columns.splits) > 1 else ""
            header += [name + suffix for name in columns.target.header]
    return header


def build_sweep_table(
    trials: Sequence[ExperimentTrial], target: float | None = None
) -> ExperimentTable:
    """Return the table of a finished sweep: a row for each combination of all keys but the seed.

    `accuracy` is the final accuracy from 0 to 1, as mean and sample standard deviation over seeds
    (null for one seed), or null if the task has no accuracy. `loss` and `bytes` (a device's payload
    up and down) are means over seeds, or null if any seed's value is unknown or not finite. The
    same holds for any other ranking metric, and for each metric of a Flower app. `failed` has
    the reason for each failed run, by folder name. With a `target`, `to_target` has the result of
    `TargetColumns.measure_costs`.
    """
    keys = [key for key in trials[0].setting if key != SEED]
    columns = _SweepColumns(
        varied=[key for key in keys if len(list_setting_values(trials, key)) > 1],
        has_accuracy=choose_default_metric(trials) == ACCURACY,
        extra=_list_extra_columns(trials),
        target=_make_target_columns(trials, target),
        machines=MachineColumns.from_trials(trials),
    )
    groups: dict[tuple[str, ...], list[ExperimentTrial]] = {}
    for trial in trials:
        groups.setdefault(tuple(trial.setting[key] for key in keys), []).append(trial)
    rows = [
        _build_setting_row(dict(zip(keys, values, strict=True)), group, columns)
        for values, group in groups.items()
    ]
    return ExperimentTable(
        json_content=[row.json_content for row in rows],
        records=[record for row in rows for record in row.records],
        notes=_list_sweep_notes(trials, len(rows), columns),
        header=_build_sweep_header(columns),
        rows=[row.cells for row in rows],
        failed=collect_failures(trials),
    )


def _build_setting_row(
    setting: Mapping[str, str], trials: Sequence[ExperimentTrial], columns: _SweepColumns
) -> _TableRow:
    """Return a sweep's row for one setting, given the setting's trial for each seed."""
    accuracy = summarize_final_metric(trials, ACCURACY)
    loss = summarize_final_metric(trials, LOSS)["mean"]
    sent = compute_mean([trial.read_outcome().device_payload for trial in trials])
    extra_means = {
        get_metric_key(name): summarize_final_metric(trials, name)["mean"] for name in columns.extra
    }
    json_content: dict[str, Any] = {
        "setting": setting,
        ACCURACY: accuracy if columns.has_accuracy else None,
        LOSS: loss,
        **extra_means,
        "bytes": sent,
        "runs": [trial.folder.name for trial in trials],
        "failed": collect_failures(trials),
    }
    record: dict[str, object] = {
        **setting,
        ACCURACY: accuracy["mean"],
        "std": accuracy["std"],
        LOSS: loss,
        **extra_means,
        "bytes": sent,
    }
    cells = [
        *(setting[key] for key in columns.varied),
        *([format_mean_and_std(accuracy, ACCURACY)] if columns.has_accuracy else []),
        format_number(loss),
        *(
            format_mean_and_std({"mean": mean, "std": None}, name)
            for name, mean in extra_means.items()
        ),
        format_megabytes(sent),
    ]
    if columns.machines:
        costs = columns.machines.measure_costs(trials)
        json_content.update(costs)
        record.update(costs)
        cells += columns.machines.format_cells(trials)
    if columns.target:
        costs = columns.target.measure_costs(trials)
        json_content["to_target"] = costs
        record.update(costs)
        cells += columns.target.format_cells(costs, len(trials))
    return _TableRow(json_content, [record], cells)


def _list_sweep_notes(
    trials: Sequence[ExperimentTrial], setting_count: int, columns: _SweepColumns
) -> list[str]:
    """Return the lines above a sweep's table."""
    config = trials[0].config
    same = [
        f"{key}={value}"
        for key, value in trials[0].setting.items()
        if key not in (SEED, *columns.varied)
    ]
    title = f"{config.name}: {format_count(setting_count, 'setting')}."
    if not config.app:
        seeds = list_setting_values(trials, SEED) or [str(config.seed)]
        metrics = [ACCURACY if columns.has_accuracy else LOSS]
        metrics += [name for name in columns.extra if name != "wall_s"]
        title += f" {_format_metric_note(metrics, config, seeds)}"
    notes = [title]
    if same:
        notes.append(f"All with {', '.join(same)}.")
    notes.append(MEGABYTES_NOTE)
    if "wall_s" in columns.extra:
        clock = "measured" if columns.machines else "simulated"
        notes.append(f"wall_s: the {clock} seconds of a run.")
    return [
        *notes,
        *describe_partial_metrics(trials),
        *describe_limited_weights(trials),
        *describe_code_versions(trials),
        *(columns.machines.notes if columns.machines else []),
        *([columns.target.note] if columns.target else []),
    ]


def _build_sweep_header(columns: _SweepColumns) -> list[str]:
    header = [*columns.varied]
    if columns.has_accuracy:
        header.append(ACCURACY)
    header += [LOSS, *columns.extra, "MB"]
    if columns.machines:
        header += columns.machines.header.values()
    if columns.target:
        header += columns.target.header
    return header


def has_comparable_times(trials: Sequence[ExperimentTrial]) -> bool:
    """Return whether times are simulated, or measured while no other trial ran."""
    if TIME_KEY in trials[0].setting:
        return True
    return is_on_hosts(trials) or all(trial.config.is_simulated for trial in trials)


def _make_target_columns(
    trials: Sequence[ExperimentTrial], target: float | None
) -> TargetColumns | None:
    """Return the columns for a target of the ranking metric; None without a target."""
    if target is None:
        return None
    metric = get_ranking_metric(*trials)
    machine_columns = MachineColumns.from_trials(trials)
    return TargetColumns(
        metric,
        target,
        is_higher_better(metric, trials[0].config),
        has_comparable_times(trials),
        [
            key
            for key in ("network_bytes", "joules")
            if machine_columns and key in machine_columns.header
        ],
    )


def get_metric_key(metric: str) -> str:
    """Return the key of a metric in table.json and table.csv."""
    return f"metric.{metric}" if metric in RESERVED_COLUMNS else metric


def _list_extra_columns(trials: Sequence[ExperimentTrial]) -> list[str]:
    """Return a sweep's further columns: the ranking metric or an app's metrics, and the time."""
    names = [get_ranking_metric(*trials)]
    if trials[0].config.app is not None:
        names = list_metric_columns(
            [load_run_result(trial.folder) for trial in trials if trial.read_summary()]
        )
    if has_comparable_times(trials):
        names.append("wall_s")
    # The accuracy and the loss have columns of their own.
    known = {key for trial in trials for key in read_final_metrics(trial)} - {ACCURACY, LOSS}
    return [name for name in dict.fromkeys(names) if name in known]


def _format_failure_notes(
    failed: Mapping[str, str], format_text: Callable[[str], str]
) -> list[str]:
    """Return the notes about runs without results, one note for each reason."""
    runs: dict[str, list[str]] = {}
    for folder, why in failed.items():
        runs.setdefault(format_text(why), []).append(format_text(CodeCell(folder)))
    return [f"No results for {', '.join(named)}: {why}" for why, named in runs.items()]


def _format_metric_note(metrics: Sequence[str], config: Config, seeds: Sequence[str]) -> str:
    """Return the note that names the table's metrics, evaluation set and seeds."""
    over = f"seed {seeds[0]}"
    if len(seeds) > 1:
        over = f"mean ± standard deviation over seeds {', '.join(seeds)}"
    held_out = "validation" if config.data.validation else "test"
    names = [f"{metric} in %" if metric.endswith(ACCURACY) else metric for metric in metrics]
    return f"Final {' and '.join(names)} on the {held_out} set, {over}."


def dump_partition(config: Config) -> dict[str, Any]:
    """Return the key `data.partition` of a configuration, without defaults."""
    partition = config.data.partition
    return {"kind": partition.kind, **partition.model_dump(mode="json", exclude_unset=True)}


def format_partition(partition: Mapping[str, Any]) -> str:
    """Return the key `data.partition` as text.

    >>> format_partition({"kind": "dirichlet", "alpha": 0.3})
    'dirichlet (alpha 0.3)'
    """
    kind, *rest = partition.items()
    return " ".join([str(kind[1]), *(f"({key} {value})" for key, value in rest)])


# -- the metrics of a run -------------------------------------------------------------------------


def read_final_metrics(trial: ExperimentTrial) -> Mapping[str, float | None]:
    """Return the metrics of a trial's model, and `wall_s`; see `RunOutcome.final_columns`."""
    return trial.read_outcome().final_columns


def get_ranking_metric(*trials: ExperimentTrial) -> str:
    """Return the metric that ranks trials: `evaluate.metric` if set, else their main metric.

    If no trial has a score, it is the loss.
    """
    evaluate = trials[0].config.evaluate
    if "metric" in evaluate.model_fields_set:
        return get_column_name(evaluate.metric)
    outcomes = (trial.read_outcome() for trial in trials)
    scored = (outcome for outcome in outcomes if outcome.is_finished and outcome.score is not None)
    return next((outcome.main_metric for outcome in scored), LOSS)


def is_higher_better(metric: str, config: Config) -> bool:
    """Return whether higher values of a ranking metric are better."""
    if config.app is None and metric == get_column_name(config.evaluate.metric):
        return config.evaluate.higher_is_better
    return METRIC_MODES.get(metric) == "max" or metric.endswith(ACCURACY_SUFFIXES)


def choose_default_metric(trials: Sequence[ExperimentTrial]) -> str:
    """Return the metric that table.json and table.csv always have: accuracy, or else the loss."""
    return ACCURACY if any(ACCURACY in read_final_metrics(trial) for trial in trials) else LOSS


def format_outcome(trial: ExperimentTrial) -> str:
    """Format a trial's ranking metric, such as "87.50%" or "loss 0.25", or return "failed"."""
    if not trial.read_summary():
        return "failed"
    metric = get_ranking_metric(trial)
    value = read_final_metrics(trial).get(metric)
    if metric == ACCURACY and value is not None:
        return f"{value:.2%}"
    return f"{metric} {format_number(value)}"


def format_progress(trial: ExperimentTrial) -> str:
    """Return `format_outcome`; with `--hosts`, also why the trial has failed or is incomplete."""
    if is_on_hosts([trial]) and not trial.read_summary():
        return f"failed: {trial.read_failure_reason()}"
    losses = trial.describe_losses()
    return format_outcome(trial) + (f" (incomplete: {losses})" if losses else "")


def collect_failures(trials: Sequence[ExperimentTrial]) -> dict[str, str]:
    """Return the reason for each trial without a usable result, by folder name."""
    reasons = {}
    for trial in trials:
        metric = get_ranking_metric(trial)
        final_metrics = read_final_metrics(trial)
        if not trial.read_summary():
            reasons[trial.folder.name] = trial.read_failure_reason()
        elif metric in final_metrics and final_metrics[metric] is None:
            reasons[trial.folder.name] = f"its {metric} is not finite"
        elif metric not in final_metrics and trial.config.app is None:
            reasons[trial.folder.name] = (
                "there are no data for the evaluation; --set data.validation=0.1 holds out some"
            )
    return reasons


def compute_uplink_bits(summary: Summary) -> float:
    """Return the payload bits that a device sends to its edge, per coordinate and step.

    This is the payload counted on the links, divided by devices * steps * d.
    """
    sent = 8 * summary.bytes["device_up"]
    return sent / (summary.devices * summary.steps * summary.parameters)


def _find_max_learning_rate(trial: ExperimentTrial) -> float | None:
    """Return the highest learning rate of a run's rounds, which can depend on the model."""
    rows, _ = read_metrics(trial.folder / RunFiles.METRICS)
    rates = [rate for rate in Metrics(rows).column("lr") if rate is not None]
    return float(f"{max(rates):.6g}") if rates else trial.config.algorithm.lr


# -- the metrics of several seeds -----------------------------------------------------------------


def compute_mean(values: Sequence[float | None]) -> float | None:
    """Return the mean of the values; None if there are no values, or if any value is None."""
    known = [value for value in values if value is not None]
    return fmean(known) if known and len(known) == len(values) else None


def summarize_final_metric(
    trials: Sequence[ExperimentTrial], metric: str = ACCURACY
) -> dict[str, Any]:
    """Return mean and sample standard deviation (None for one run) of a final metric."""
    return compute_mean_and_std([read_final_metrics(trial).get(metric) for trial in trials])


def compute_mean_and_std(values: Sequence[float | None]) -> dict[str, Any]:
    """Return `mean`, sample `std` and the values (`of_seeds`); None if any value is None."""
    known = [value for value in values if value is not None]
    deviation = stdev(known) if len(known) == len(values) > 1 else None
    return {"mean": compute_mean(values), "std": deviation, "of_seeds": values}


def format_mean_and_std(spread: Mapping[str, Any], metric: str = ACCURACY) -> str:
    """Format a mean and its standard deviation; accuracies are shown in percent.

    >>> format_mean_and_std({"mean": 0.871, "std": 0.002})
    '87.1 ± 0.2'
    >>> format_mean_and_std({"mean": 0.9, "std": None}), format_mean_and_std({"mean": None})
    ('90.0', '-')
    >>> format_mean_and_std({"mean": 0.25, "std": 0.0125}, "loss")
    '0.25 ± 0.013'
    """
    if spread["mean"] is None:
        return "-"
    if metric.endswith(ACCURACY):
        deviation = "" if spread["std"] is None else f" ± {100 * spread['std']:.1f}"
        return f"{100 * spread['mean']:.1f}{deviation}"
    return format_number(spread["mean"]) + (
        "" if spread["std"] is None else f" ± {spread['std']:.2g}"
    )


def format_number(value: float | None, digits: int = 4) -> str:
    """Format a number with `digits` significant digits; None becomes "-"."""
    return "-" if value is None else f"{value:.{digits}g}"


def format_megabytes(count: float | None) -> str:
    """Format a number of bytes in megabytes, without the unit; None becomes "-"."""
    return format_number(None if count is None else count / 1e6, 3)
