"""The columns and notes of a table whose runs were on the machines of a hosts.yaml (`--hosts`)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any

from hierfl.experiments.trials import ExperimentTrial
from hierfl.file_names import RunFiles
from hierfl.records.json_files import JsonRow
from hierfl.records.metrics import ByLink, read_metrics
from hierfl.records.summary import Summary
from hierfl.runs.costs import describe_missing_readings, describe_partial_sensors
from hierfl.runs.host_record import read_host_record
from hierfl.runs.node_table import read_node_table
from hierfl.units import join_names


def is_on_hosts(trials: Sequence[ExperimentTrial]) -> bool:
    """Return whether an experiment has run with `--hosts`; a folder never mixes in local runs."""
    return any((trial.folder / RunFiles.HOSTS).exists() for trial in trials)


def compute_network_bytes(sent: ByLink | None, summary: Summary) -> float | None:
    """Return a mean device's share of the IP bytes `sent` in a run, up and down."""
    devices = summary.connected_devices or summary.devices
    return (sent["device_up"] + sent["device_down"]) / devices if sent else None


def get_joules(row: JsonRow) -> float | None:
    """Return the energy up to a line of metrics.jsonl; None if it is unknown or lacks a meter.

    Unlike the sum of nodes.csv, this energy includes metered nodes while they are not asked to
    train.
    """
    costs = row.get("node_costs") or {}
    joules: float | None = None if costs.get("unread") else costs.get("joules")
    return joules


@dataclass(frozen=True)
class MachineColumns:
    """The columns with what was measured on the machines.

    Attributes:
        header: the column's name by its key in table.json and table.csv.
        notes: the lines above the table that explain the columns.
    """

    header: Mapping[str, str]
    notes: Sequence[str]

    @classmethod
    def from_trials(cls, trials: Sequence[ExperimentTrial]) -> MachineColumns | None:
        """Return the columns for which some trial has a value; None without `--hosts`."""
        if not is_on_hosts(trials):
            return None
        done = [trial for trial in trials if trial.read_summary()]
        header = {"network_bytes": "IP MB"}
        notes = [
            f"Machines: {_describe_machines(done)}.",
            "IP MB: the bytes of a device on the network, with all headers.",
        ]
        if any(map(_read_last_energy, done)):
            header["joules"] = "joules"
            notes += _describe_energy(done)
        if any(map(_describe_meter_gaps, done)):
            header["meter_gap_runs"] = "meter gaps"
        if any(map(_sum_node_seconds, done)):
            header |= {"compute": "computes longest", "transfer": "transfers longest"}
            notes.append(
                "Longest: the device with the most seconds of computing in a run, and the node "
                "with the most on the link to its parent."
            )
        for trial in done:
            if left_out := read_node_table(trial.folder / RunFiles.NODES, warns=False).left_out:
                notes.append(f"{RunFiles.NODES} of {trial.folder.name}: {left_out}.")
        if losses := {
            trial.folder.name: text for trial in done if (text := trial.describe_losses())
        }:
            header["incomplete_runs"] = "incomplete"
            notes.append(
                "Incomplete: runs that lacked a node for some time. They are in the means; to "
                "repeat one, move its folder elsewhere."
            )
            notes += [f"Incomplete {name}: {text}." for name, text in losses.items()]
        return cls(header, notes)

    def measure_costs(self, trials: Sequence[ExperimentTrial]) -> dict[str, Any]:
        """Return the means over some trials, for table.json and table.csv.

        The result has the keys of `header`, but `compute` and `transfer` each become two keys: the
        node in `longest_KIND_node`, and its seconds in `longest_KIND_s`. A mean is None if a trial
        has failed or lacks the value.
        """
        summaries = [trial.read_summary() for trial in trials]
        values = {
            "network_bytes": [
                compute_network_bytes(end.network_bytes, end) if end else None for end in summaries
            ],
            "joules": [get_joules(_read_last_energy(trial)) for trial in trials],
        }
        costs: dict[str, Any] = {}
        for key in filter(self.header.__contains__, values):
            known = [value for value in values[key] if value is not None]
            costs[key] = fmean(known) if all(summaries) and len(known) == len(trials) else None
        if "meter_gap_runs" in self.header:
            costs["meter_gap_runs"] = sum(bool(_describe_meter_gaps(trial)) for trial in trials)
        if "compute" in self.header:
            runs = [_sum_node_seconds(trial) for trial in trials if all(summaries)]
            for kind in ("compute", "transfer"):
                seconds = defaultdict[str, list[float]](list)
                for run in runs:
                    for node, total in run.get(kind, {}).items():
                        seconds[node].append(total)
                means = {node: fmean(totals) for node, totals in seconds.items()}
                longest = max(means, key=means.__getitem__, default=None)
                costs[f"longest_{kind}_node"] = longest
                costs[f"longest_{kind}_s"] = means[longest] if longest else None
        if "incomplete_runs" in self.header:
            costs["incomplete_runs"] = sum(bool(trial.describe_losses()) for trial in trials)
        return costs

    def format_cells(self, trials: Sequence[ExperimentTrial]) -> list[str]:
        """Return the cells below `header` for the trials of one row."""
        costs = self.measure_costs(trials)
        cells = dict.fromkeys(self.header, "-")
        if costs["network_bytes"] is not None:
            cells["network_bytes"] = f"{costs['network_bytes'] / 1e6:.3g}"
        if costs.get("joules") is not None:
            cells["joules"] = f"{costs['joules']:.5g}"
        for kind in ("compute", "transfer"):
            if node := costs.get(f"longest_{kind}_node"):
                cells[kind] = f"{node} ({costs[f'longest_{kind}_s']:.1f} s)"
        for key in filter(costs.get, ("meter_gap_runs", "incomplete_runs")):
            cells[key] = f"{costs[key]} of {len(trials)}"
        return [*cells.values()]


def _describe_machines(trials: Sequence[ExperimentTrial]) -> str:
    nodes = defaultdict[str, dict[str, None]](dict)
    for record in filter(None, (read_host_record(trial.folder) for trial in trials)):
        for node, machine in record.machines.items():
            nodes[machine][node] = None
    return join_names([f"{name} ({join_names([*on])})" for name, on in nodes.items()], 20)


def _describe_energy(trials: Sequence[ExperimentTrial]) -> list[str]:
    """Return the notes on what the joules of some finished trials cover."""
    gaps = {trial.folder.name: text for trial in trials if (text := _describe_meter_gaps(trial))}
    how = "measured"
    if any(_has_estimated_joules(trial) for trial in trials if trial.folder.name not in gaps):
        how = "for some or all estimated from the key watts"
    elif gaps:
        how = "in part estimated"
    lines = (line for trial in trials for line in read_metrics(trial.folder / RunFiles.METRICS)[0])
    notes = [
        f"Joules: the energy of the nodes whose power is known, {how}.",
        *describe_partial_sensors(lines),
    ]
    if gaps:
        notes.append(
            "Meter gaps: runs whose joules are estimated from the last reading before a gap, or "
            "unknown without any reading."
        )
    return notes + [f"Meter gap in {name}: {text}." for name, text in gaps.items()]


def _describe_meter_gaps(trial: ExperimentTrial) -> str:
    return describe_missing_readings(_read_last_energy(trial).get("node_costs"))


def _has_estimated_joules(trial: ExperimentTrial) -> bool:
    return bool(_read_last_energy(trial).get("node_costs", {}).get("estimate"))


def _read_last_energy(trial: ExperimentTrial) -> JsonRow:
    """Return the last line of a finished trial's metrics.jsonl that has joules; {} if none has."""
    rows = read_metrics(trial.folder / RunFiles.METRICS)[0] if trial.read_summary() else []
    return next((row for row in reversed(rows) if "joules" in (row.get("node_costs") or ())), {})


def _sum_node_seconds(trial: ExperimentTrial) -> dict[str, dict[str, float]]:
    """Return a run's seconds by node, for `compute` and `transfer`; empty without devices' rows."""
    compute = defaultdict[str, float](float)
    transfer = defaultdict[str, float](float)
    for row in read_node_table(trial.folder / RunFiles.NODES, warns=False):
        if row.role == "device" and row.compute_s is not None:
            compute[row.node] += row.compute_s
        if row.transfer_s is not None:
            transfer[row.node] += row.transfer_s
    return {"compute": compute, "transfer": transfer} if compute else {}
