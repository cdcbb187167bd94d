"""Computes the results of a load test from the logs of its processes' meters."""

from __future__ import annotations

import json
import resource
import statistics
from bisect import bisect
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

from hierfl.deploy.loadtest.load import LoadTestSettings
from hierfl.errors import RunFailed

LAST_ROUND_MARGIN_S = 0.5
"""Samples up to this many seconds after the last step belong to the last round."""

MeterEntry = dict[str, Any]


class MeterLog:
    """One process's log from `log_resource_usage`; a truncated last line is skipped.

    Attributes:
        name: the name of the process.
        entries: the log's entries, the oldest first.
    """

    def __init__(self, file: Path) -> None:
        self.name = file.stem
        self.entries: list[MeterEntry] = []
        for text in file.read_text(encoding="utf-8").splitlines():
            with suppress(ValueError):
                self.entries.append(json.loads(text))

    def select_entries(self, key: str) -> list[MeterEntry]:
        """Return the log entries that contain a key."""
        return [line for line in self.entries if key in line]

    def split_by_restart(self) -> list[list[MeterEntry]]:
        """Return the resource samples as one list per lifetime of the (restarted) process."""
        lifetimes: list[list[MeterEntry]] = [[]]
        for sample in self.select_entries("cpu"):
            # CPU time only grows within a process, so a smaller value means a restart.
            if lifetimes[-1] and sample["cpu"] < lifetimes[-1][-1]["cpu"]:
                lifetimes.append([])
            lifetimes[-1].append(sample)
        return lifetimes

    def compute_cpu_seconds(self, start: float, end: float) -> float:
        """Return the CPU seconds that the process used between two times of the monotonic clock."""
        return sum(
            _interpolate_cpu_seconds(life, end) - _interpolate_cpu_seconds(life, start)
            for life in self.split_by_restart()
        )

    def compute_memory_growth(self, start: float, end: float) -> int:
        """Return the process's largest RSS between two times, minus its initial RSS, in bytes."""
        grown = [
            int(sample["rss"]) - int(life[0]["rss"])
            for life in self.split_by_restart()
            for sample in life
            if start <= sample["at"] <= end
        ]
        return max(grown, default=0)


def _interpolate_cpu_seconds(samples: list[MeterEntry], time: float) -> float:
    """Return a process's CPU time at a point in time, interpolated between samples."""
    i = bisect([sample["at"] for sample in samples], time)
    if i == 0 or i == len(samples):
        return float(samples[min(i, len(samples) - 1)]["cpu"]) if samples else 0.0
    before = samples[i - 1]
    after = samples[i]
    share = (time - before["at"]) / (after["at"] - before["at"])
    return float(before["cpu"] + share * (after["cpu"] - before["cpu"]))


@dataclass(frozen=True)
class LoadTestResults:
    """The results of a load test. Times are in seconds, memory in bytes.

    Attributes:
        devices, edges, parameters, steps: the size of the test; `steps` is rounded up to whole
            rounds.
        there_s: from the first device's first connection attempt until all devices are connected.
        first_base_s: from the last connection until all devices hold the first base, which is the
            whole model.
        run_s: from the start of the first step to the end of the last.
        step_s, step_p95_s: duration of a step at an edge, median and 95th percentile.
        edge_cpu_s: CPU time of an edge per device and step.
        edge_round_cpu_s: CPU time of an edge per device and round, outside of steps.
        cloud_cpu_s: CPU time of the cloud per edge and round, without the first base.
        child_cpu_s: CPU time of a device's process per device and step.
        edge_memory, child_memory: memory per device in an edge's and a device's process, in the
            last round.
        edge_peak, child_peak: the peak memory per device in an edge's and a device's process, while
            the first bases are sent.
        memory: the peak of all processes together.
        votes_per_s: ballots that all edges count per second.
        lost: missing ballots, summed over the worst step of each round.
        faults: the faults during the run, as in a run's summary.json.
        payload: bytes of payload between edges and devices, in both directions.
        hash: the hash of the final model.
        shares: resource -> the used share of that resource, in descending order.
        killed: whether an edge was killed during the run.
    """

    devices: int
    edges: int
    parameters: int
    steps: int
    there_s: float
    first_base_s: float
    run_s: float
    step_s: float
    step_p95_s: float
    edge_cpu_s: float
    edge_round_cpu_s: float
    cloud_cpu_s: float
    child_cpu_s: float
    edge_memory: float
    child_memory: float
    edge_peak: float
    child_peak: float
    memory: int
    votes_per_s: float
    lost: int
    faults: dict[str, int]
    payload: int
    hash: str
    shares: dict[str, float]
    killed: bool


class LoadTestLogs:
    """The resource logs (`MeterLog`) of all processes of a load test, read from a folder.

    Attributes:
        all_logs: the logs of all processes.
        start, end: the start of the first step, and the end of the last.
        step_times: when each step of each edge ended, and how long it took, s.

    Raises:
        RunFailed: if a log is missing or incomplete.
    """

    def __init__(self, load: LoadTestSettings, folder: Path) -> None:
        clouds, self._edge_logs, self._device_logs = (
            [MeterLog(file) for file in sorted(folder.glob(f"{role}*.jsonl"))]
            for role in ("cloud", "edge", "devices")
        )
        has_rounds = all(
            edge.select_entries("marks") and edge.select_entries("attached")
            for edge in self._edge_logs
        )
        if not (clouds and clouds[0].select_entries("hash") and has_rounds):
            raise RunFailed(f"{folder} does not hold the logs of a complete load test")
        self._load = load
        self._cloud_log = clouds[0]
        self.all_logs = clouds + self._edge_logs + self._device_logs
        self._round_marks = [
            line["marks"] for edge in self._edge_logs for line in edge.select_entries("marks")
        ]
        self.start = min(marks[0][0] for marks in self._round_marks)
        self.end = max(marks[-1][0] for marks in self._round_marks)
        self.step_times = [
            (after, after - before)
            for marks in self._round_marks
            for (before, _), (after, _) in pairwise(marks)
        ]

    def compute_results(self, cores: int, memory: int) -> LoadTestResults:
        """Compute the timing, CPU and memory results of the load test from the logs.

        Args:
            cores: the number of CPU cores of this machine.
            memory: the available memory before the test, bytes.
        """
        load = self._load
        start = self.start
        end = self.end
        cloud = self._cloud_log
        edges = self._edge_logs
        hosts = self._device_logs
        attached = max(edge.select_entries("attached")[0]["at"] for edge in edges)
        began = min(host.select_entries("began")[0]["at"] for host in hosts)
        durations = sorted(seconds for _, seconds in self.step_times)
        last = cloud.select_entries("hash")[0]
        votes = load.devices * load.rounds * load.edge_steps
        step_cpu_s = sum(marks[-1][1] - marks[0][1] for marks in self._round_marks)
        base_changes = max(1, load.rounds - 1)  # the number of changes from one base to the next
        edges_cpu = sum(edge.compute_cpu_seconds(start, end) for edge in edges)
        last_round = max(marks[0][0] for marks in self._round_marks)
        peak_memory = self._compute_peak_memory()
        voters = [sum(line["voters"].values()) for line in cloud.select_entries("voters")]
        return LoadTestResults(
            devices=load.devices,
            edges=load.edges,
            parameters=load.parameters,
            steps=load.rounds * load.edge_steps,
            there_s=attached - began,
            first_base_s=cloud.select_entries("base")[0]["at"] - attached,
            run_s=end - start,
            step_s=statistics.median(durations),
            step_p95_s=durations[int(0.95 * len(durations))],
            edge_cpu_s=step_cpu_s / votes,
            edge_round_cpu_s=(edges_cpu - step_cpu_s) / (load.devices * base_changes),
            cloud_cpu_s=cloud.compute_cpu_seconds(start, end) / (load.edges * base_changes),
            child_cpu_s=sum(host.compute_cpu_seconds(start, end) for host in hosts) / votes,
            edge_memory=self._compute_growth_per_device(
                edges, last_round, end + LAST_ROUND_MARGIN_S
            ),
            child_memory=self._compute_growth_per_device(
                hosts, last_round, end + LAST_ROUND_MARGIN_S
            ),
            edge_peak=self._compute_growth_per_device(edges, 0.0, end + LAST_ROUND_MARGIN_S),
            child_peak=self._compute_growth_per_device(hosts, 0.0, end + LAST_ROUND_MARGIN_S),
            memory=peak_memory,
            votes_per_s=votes / (end - start),
            lost=load.devices * len(voters) - sum(voters),
            faults=last["faults"],
            payload=last["payload"],
            hash=last["hash"],
            shares=self._compute_utilization(cores, memory, peak_memory),
            killed=load.kill is not None,
        )

    def _compute_peak_memory(self) -> int:
        """Return the peak memory of all processes together, bytes."""
        samples = [
            (line["at"], log.name, int(line["pss"]))
            for log in self.all_logs
            for line in log.select_entries("pss")
        ]
        pss_by_process: dict[str, int] = {}
        peak = 0
        for _, name, share in sorted(samples):
            pss_by_process[name] = share
            peak = max(peak, sum(pss_by_process.values()))
        return peak

    def _compute_growth_per_device(
        self, processes: list[MeterLog], start: float, end: float
    ) -> float:
        return sum(log.compute_memory_growth(start, end) for log in processes) / self._load.devices

    def _compute_utilization(self, cores: int, memory: int, used: int) -> dict[str, float]:
        seconds = self.end - self.start
        busy = {
            log.name: log.compute_cpu_seconds(self.start, self.end) / seconds
            for log in self.all_logs
        }
        edge = max((log.name for log in self._edge_logs), key=busy.__getitem__)
        host = max((log.name for log in self._device_logs), key=busy.__getitem__)
        descriptors = max(
            line["open"] for log in self.all_logs for line in log.select_entries("open")
        )
        shares = {
            f"one core, by {edge}": busy[edge],
            f"one core, by {host}": busy[host],
            f"all {cores} cores of this machine": sum(busy.values()) / cores,
            "descriptors of a process": descriptors / resource.getrlimit(resource.RLIMIT_NOFILE)[0],
            "memory of this machine": used / memory,
        }
        return dict(sorted(shares.items(), key=lambda name_and_share: -name_and_share[1]))
