"""Writes nodes.csv at the root of a federation, from the ledger of its link."""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from hierfl.config import CLOUD
from hierfl.config.types import MAX_WATTS
from hierfl.link import link_pb2 as pb
from hierfl.link.usage_ledger import UsageLedger
from hierfl.link.usage_reporter import UsageReporter
from hierfl.process.replace_file import append_bytes, replace_file
from hierfl.runs.earlier_results import find_unused_path
from hierfl.runs.measured_energy import MeasuredEnergy, get_measured_watts
from hierfl.runs.node_table import (
    ALL_COLUMNS,
    EVALUATE_PHASE,
    NODE_COLUMNS,
    NODE_ROLES,
    TRAIN_PHASE,
    NodeRow,
    choose_columns,
    format_node_rows,
    read_node_table,
)
from hierfl.runs.work_history import WorkHistory
from hierfl.telemetry.progress import NodeCostMetrics, filter_valid_metrics

log = logging.getLogger(__name__)

_PROCESS_COLUMNS = ("transfer_s", "cpu_s", "memory", "joules")
"""The columns that are estimates for devices that share a process."""

Phase = tuple[int, str]
"""A round, and `train` or `evaluate`."""


class PhaseEnergy:
    """Integrates the measured power that nodes report every few seconds. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._nodes: dict[str, MeasuredEnergy] = {}
        self._taken: dict[str, tuple[float, float]] = {}  # the joules and gaps of earlier phases
        self._started_at = time.monotonic()

    def record_costs(self, costs: Mapping[str, NodeCostMetrics]) -> None:
        """Record the nodes' reports."""
        with self._lock:
            for name, cost in costs.items():
                if (watts := get_measured_watts(cost)) is not None:
                    energy = self._nodes.setdefault(name, MeasuredEnergy(self._started_at))
                    energy.add_reading(watts, time.monotonic())

    def take_power(self, seconds: float) -> dict[str, NodeCostMetrics]:
        """Return each node's mean `watts` in the `seconds` since the last call.

        Their `source` is `estimate` if a long gap between readings reaches into this time.
        """
        with self._lock:
            now = time.monotonic()
            power: dict[str, NodeCostMetrics] = {}
            for name, energy in self._nodes.items():
                joules_before, gap_s_before = self._taken.get(name, (0.0, 0.0))
                joules = energy.compute_joules(now)
                gap_s = energy.compute_gap_seconds(now)
                source = {"source": "estimate"} if gap_s > gap_s_before else {}
                power[name] = {"watts": (joules - joules_before) / seconds, **source}
                self._taken[name] = joules, gap_s
            self._started_at = now
            return power


class NodeRecorder:
    """Appends a row for each node that has replied in a phase; the run goes on if that fails.

    The first phase that is written replaces the rows of the same and of later phases, which an
    earlier process of the run has left.

    Args:
        file: nodes.csv.
        ledger: the ledger of the root's link, which the caller opens.
        own: measures the root itself.
        energy: gets the nodes' reports from the caller.
        get_role: returns the role of a node.
        boards: the devices whose own link is not counted.
        on_power: gets the mean `watts` and their `source` by node, and the phase's seconds.

    Attributes:
        work_history: the nodes' times throughout the run.
    """

    def __init__(
        self,
        file: Path,
        ledger: UsageLedger,
        own: UsageReporter,
        energy: PhaseEnergy,
        get_role: Callable[[str], str],
        boards: Collection[str] = (),
        on_power: Callable[[Mapping[str, NodeCostMetrics], float], None] = lambda *phase: None,
    ) -> None:
        self.work_history = WorkHistory()
        self._file = file
        self._ledger = ledger
        self._own = own
        ledger.clock.add_jobs(1)  # unlike other nodes, the root waits for no parent
        self._energy = energy
        self._get_role = get_role
        self._boards = frozenset(boards)
        self._on_power = on_power
        self._lock = threading.RLock()  # a ServerApp may send from several threads
        self._phase: Phase | None = None
        self._started_at = time.monotonic()
        self._is_phase_open = False
        self._columns: Sequence[str] = ()  # of the file, once it is cut
        self._has_warned = False

    @property
    def phase(self) -> Phase | None:
        """The phase that was entered last; None before the first."""
        return self._phase

    def enter_phase(self, round_: int, name: str) -> None:
        """Finish the open phase and begin this one, if it comes later; else do nothing."""
        with self._lock:
            if self._phase is None:
                self._take_rows()  # what was used before the first phase belongs to no round
            elif _sort_key((round_, name)) <= _sort_key(self._phase):
                return
            self.finish_phase()
            self._phase = round_, name
            self._is_phase_open = True

    def finish_phase(self) -> None:
        """Write the open phase, if there is one. The time from now on counts for the next phase."""
        with self._lock:
            if self._phase is not None and self._is_phase_open and (rows := self._take_rows()):
                self._append_rows(self._phase, rows)
            self._is_phase_open = False

    def _take_rows(self) -> list[NodeRow]:
        own = pb.NodeUsage(name=CLOUD, usage=self._own.take_message_usage(0.0))
        before = self._started_at
        self._started_at = time.monotonic()
        seconds = max(self._started_at - before, 1e-9)
        measured = self._energy.take_power(seconds)
        entries = self._ledger.take_entries()
        # Without entries, a resumed app has taken all replies from its journal.
        if self._phase is None or not entries:
            return []
        rows = []
        power_by_node: dict[str, NodeCostMetrics] = {}
        for entry in (own, *entries):
            # A device that has changed its edge within the phase has two rows, but one power.
            power = (
                None if entry.name in power_by_node else _find_mean_power(entry, seconds, measured)
            )
            if power is not None:
                power_by_node[entry.name] = power
            rows.append(self._make_row(self._phase, entry, seconds, power))
            self.work_history.add_phase(self._phase[0], entry, self._phase[1] == TRAIN_PHASE)
        rows.sort(key=lambda row: (NODE_ROLES.index(row.role), row.node))
        self._on_power(power_by_node, seconds)
        return rows

    def _make_row(
        self, phase: Phase, entry: pb.NodeUsage, seconds: float, power: NodeCostMetrics | None
    ) -> NodeRow:
        role = self._get_role(entry.name)
        cells: dict[str, Any] = {}
        estimated = set[str]()
        if entry.HasField("usage"):
            cells |= _read_sensor_cells(entry.usage)
            cells["compute_s"] = entry.usage.compute_s + entry.unexplained_s
            cells["transfer_s"] = None if role == "cloud" else entry.transfer_s
            estimated.update(_PROCESS_COLUMNS if entry.usage.shares_process else ())
        elif role == "device":  # the time of an edge would be mostly its devices' time
            cells["compute_s"] = entry.unexplained_s
        if "compute_s" in cells:
            cells["wait_s"] = max(seconds - cells["compute_s"] - entry.transfer_s, 0.0)
            estimated.update(["compute_s"] if entry.unexplained_s else ())
        if entry.bytes_up and entry.name not in self._boards:
            cells |= {"bytes_up": entry.bytes_up, "bytes_down": entry.bytes_down}
            estimated.update(("bytes_up", "bytes_down") if entry.shares_connection else ())
        if entry.vote_steps:
            cells |= {"vote_steps": entry.vote_steps, "vote_bytes": entry.vote_bytes}
            cells["vote_wait_s"] = entry.vote_wait_us / 1e6
        if power is not None:
            cells["joules"] = power["watts"] * seconds
            estimated.update(["joules"] if power.get("source") == "estimate" else ())
        return NodeRow(
            round=phase[0],
            node=entry.name,
            role=role,
            phase=phase[1],
            parent="" if role == "cloud" else entry.parent or CLOUD,
            estimated=tuple(
                column
                for column in NODE_COLUMNS
                if column in estimated and cells.get(column) is not None
            ),
            **cells,
        )

    def _append_rows(self, phase: Phase, rows: Sequence[NodeRow]) -> None:
        try:
            if len(columns := choose_columns(rows)) > len(self._columns):
                self._columns = _cut_file(self._file, phase, columns)
            is_new = not (self._file.exists() and self._file.stat().st_size)
            append_bytes(
                self._file, format_node_rows(rows, with_header=is_new, columns=self._columns)
            )
        except OSError as error:
            if not self._has_warned:
                log.warning("%s lacks rows from round %d: %s", self._file, phase[0], error.strerror)
            self._has_warned = True


def _sort_key(phase: Phase) -> tuple[int, bool]:
    return phase[0], phase[1] == EVALUATE_PHASE


def _read_sensor_cells(usage: pb.Usage) -> dict[str, Any]:
    readings = {field.name: value for field, value in usage.ListFields()}
    valid = filter_valid_metrics(
        {name: readings[name] for name in ("memory", "celsius", "throttled") if name in readings}
    )
    cells = {"cpu_s": usage.cpu_s, **valid}
    if "celsius" in cells:
        cells["celsius"] = round(cells["celsius"], 1)
    if "throttled" in cells:
        cells["throttled"] = cells["throttled"] or "no"
    return cells


def _find_mean_power(
    entry: pb.NodeUsage, seconds: float, measured: Mapping[str, NodeCostMetrics]
) -> NodeCostMetrics | None:
    """Return a node's mean `watts` in a phase, and their `source` if it is an estimate."""
    usage = entry.usage
    # The nodes of scripts report under their names without the host.
    if (power := measured.get(entry.name.partition("@")[0])) is not None:
        return power
    if usage.HasField("watts") and 0 <= usage.watts <= MAX_WATTS:  # no report has arrived yet
        return {"watts": usage.watts}
    if 0 < usage.core_watts <= MAX_WATTS:
        return {"watts": usage.core_watts * usage.cpu_s / seconds, "source": "estimate"}
    return None


def _cut_file(file: Path, first: Phase, columns: Sequence[str]) -> Sequence[str]:
    """Remove the rows from a phase on, and a last line that a crash has cut.

    New rows would not fit into a file that another program has saved. Such a file is written anew,
    and kept under another name, since it may have the user's own columns.

    Returns:
        The file's columns, extended by any column of `columns` that the file has lacked.
    """
    if not file.is_file():  # a script may write to a pipe or a terminal
        return columns
    stored = file.read_bytes()
    table = read_node_table(file, warns=False)
    rows = [row for row in table if _sort_key((row.round, row.phase)) < _sort_key(first)]
    has_votes = stored.startswith(format_node_rows([], with_header=True, columns=ALL_COLUMNS))
    former = ALL_COLUMNS if has_votes else choose_columns(rows)
    columns = max(former, columns, key=len)
    kept = format_node_rows(rows, with_header=True, columns=former)
    if stored.startswith(kept) and columns == former:
        os.truncate(file, len(kept))
        return columns
    if not (kept.startswith(stored) or stored.startswith(kept)):
        copy = file.with_name(f"{file.stem}.saved{file.suffix}")
        if copy.exists():
            copy = find_unused_path(copy)
        replace_file(copy, stored)
        left_out = table.left_out and f"; {table.left_out}"
        log.warning("%s is written anew, and was saved as %s%s", file, copy.name, left_out)
    replace_file(file, format_node_rows(rows, with_header=True, columns=columns))
    return columns
