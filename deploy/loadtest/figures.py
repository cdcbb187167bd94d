"""Computes the figures of a load test from the logs of its processes' meters."""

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

from hierfl.deploy.loadtest.load import Load
from hierfl.errors import RunFailed

AFTER_S = 0.5
"""Samples up to this many seconds after the last step belong to the last round."""

Note = dict[str, Any]


class Notes:
    """The log of one process's meter; a truncated last line of a killed process is skipped.

    Attributes:
        name: the name of the process.
        lines: its entries, the oldest first.
    """

    def __init__(self, file: Path) -> None:
        self.name = file.stem
        self.lines: list[Note] = []
        for text in file.read_text(encoding="utf-8").splitlines():
            with suppress(ValueError):
                self.lines.append(json.loads(text))

    def having(self, key: str) -> list[Note]:
        """Return the entries that have a key."""
        return [line for line in self.lines if key in line]

    def lives(self) -> list[list[Note]]:
        """Return the samples of each process of this name: two if it was killed and restarted."""
        lives: list[list[Note]] = [[]]
        for sample in self.having("cpu"):
            if lives[-1] and sample["cpu"] < lives[-1][-1]["cpu"]:
                lives.append([])
            lives[-1].append(sample)
        return lives

    def cpu(self, start: float, end: float) -> float:
        """Return the processor time spent between two times, s."""
        return sum(_at(life, end) - _at(life, start) for life in self.lives())

    def growth(self, start: float, end: float) -> int:
        """Return the largest growth of its memory between two times, bytes."""
        grown = [
            int(sample["rss"]) - int(life[0]["rss"])
            for life in self.lives()
            for sample in life
            if start <= sample["at"] <= end
        ]
        return max(grown, default=0)


def _at(life: list[Note], time: float) -> float:
    """Return a process's processor time at a point in time, interpolated between samples."""
    i = bisect([sample["at"] for sample in life], time)
    if i == 0 or i == len(life):
        return float(life[min(i, len(life) - 1)]["cpu"]) if life else 0.0
    before, after = life[i - 1], life[i]
    share = (time - before["at"]) / (after["at"] - before["at"])
    return float(before["cpu"] + share * (after["cpu"] - before["cpu"]))


@dataclass(frozen=True)
class Figures:
    """The figures of a load test. Times are in seconds, memory in bytes.

    Attributes:
        devices, edges, parameters, steps: the size of the test; steps are those of whole rounds.
        there_s: from the first device's first connection attempt until all devices are connected.
        first_base_s: from then until all devices hold the first base, which is the whole model.
        run_s: from the start of the first step to the end of the last.
        step_s, step_p95_s: duration of a step at an edge, median and 95th percentile.
        edge_cpu_s: processor time of an edge per device and step.
        edge_round_cpu_s: processor time of an edge per device and round, outside of steps.
        cloud_cpu_s: processor time of the cloud per edge and round, without the first base.
        child_cpu_s: processor time of a device's process per device and step.
        edge_memory, child_memory: memory per device in an edge's and a device's process, in the
            last round.
        edge_peak, child_peak: the same at its peak, while the first bases are sent.
        memory: the peak of all processes together.
        votes_per_s: ballots that all edges count per second.
        lost: missing ballots, summed over the worst step of each round.
        faults: the faults during the run, as in a run's summary.json.
        payload: bytes of payload between edges and devices, in both directions.
        hash: the hash of the final model.
        shares: resource -> the share of it that was used, in descending order.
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


class Measured:
    """The meter logs of all processes of a load test, which are in a folder.

    Attributes:
        everybody: the logs of all processes.
        start, end: the start of the first step, and the end of the last.
        step_times: when each step of each edge ended, and how long it took, s.

    Raises:
        RunFailed: if a log is missing or incomplete.
    """

    def __init__(self, load: Load, folder: Path) -> None:
        clouds, self._edges, self._hosts = (
            [Notes(file) for file in sorted(folder.glob(f"{role}*.jsonl"))]
            for role in ("cloud", "edge", "devices")
        )
        has_rounds = all(edge.having("marks") and edge.having("attached") for edge in self._edges)
        if not (clouds and clouds[0].having("hash") and has_rounds):
            raise RunFailed(f"{folder} does not hold the logs of a complete load test")
        self._load, self._cloud = load, clouds[0]
        self.everybody = clouds + self._edges + self._hosts
        self._rounds = [line["marks"] for edge in self._edges for line in edge.having("marks")]
        self.start = min(marks[0][0] for marks in self._rounds)
        self.end = max(marks[-1][0] for marks in self._rounds)
        self.step_times = [
            (after, after - before)
            for marks in self._rounds
            for (before, _), (after, _) in pairwise(marks)
        ]

    def figures(self, cores: int, memory: int) -> Figures:
        """Return the figures.

        Args:
            cores: the number of processors of this machine.
            memory: the available memory before the test, bytes.
        """
        load, start, end = self._load, self.start, self.end
        cloud, edges, hosts = self._cloud, self._edges, self._hosts
        attached = max(edge.having("attached")[0]["at"] for edge in edges)
        began = min(host.having("began")[0]["at"] for host in hosts)
        durations = sorted(seconds for _, seconds in self.step_times)
        last = cloud.having("hash")[0]
        votes = load.devices * load.rounds * load.edge_steps
        counted = sum(marks[-1][1] - marks[0][1] for marks in self._rounds)
        between = max(1, load.rounds - 1)  # the number of changes from one base to the next
        edges_cpu = sum(edge.cpu(start, end) for edge in edges)
        last_round = max(marks[0][0] for marks in self._rounds)
        used = self._memory()
        voters = [sum(line["voters"].values()) for line in cloud.having("voters")]
        return Figures(
            devices=load.devices,
            edges=load.edges,
            parameters=load.parameters,
            steps=load.rounds * load.edge_steps,
            there_s=attached - began,
            first_base_s=cloud.having("base")[0]["at"] - attached,
            run_s=end - start,
            step_s=statistics.median(durations),
            step_p95_s=durations[int(0.95 * len(durations))],
            edge_cpu_s=counted / votes,
            edge_round_cpu_s=(edges_cpu - counted) / (load.devices * between),
            cloud_cpu_s=cloud.cpu(start, end) / (load.edges * between),
            child_cpu_s=sum(host.cpu(start, end) for host in hosts) / votes,
            edge_memory=self._growth(edges, last_round, end + AFTER_S),
            child_memory=self._growth(hosts, last_round, end + AFTER_S),
            edge_peak=self._growth(edges, 0.0, end + AFTER_S),
            child_peak=self._growth(hosts, 0.0, end + AFTER_S),
            memory=used,
            votes_per_s=votes / (end - start),
            lost=load.devices * len(voters) - sum(voters),
            faults=last["faults"],
            payload=last["payload"],
            hash=last["hash"],
            shares=self._shares(cores, memory, used),
            killed=load.kill is not None,
        )

    def _memory(self) -> int:
        """Return the peak memory of all processes together, bytes."""
        samples = [
            (line["at"], each.name, int(line["pss"]))
            for each in self.everybody
            for line in each.having("pss")
        ]
        held: dict[str, int] = {}
        most = 0
        for _, name, share in sorted(samples):
            held[name] = share
            most = max(most, sum(held.values()))
        return most

    def _growth(self, processes: list[Notes], start: float, end: float) -> float:
        return sum(each.growth(start, end) for each in processes) / self._load.devices

    def _shares(self, cores: int, memory: int, used: int) -> dict[str, float]:
        seconds = self.end - self.start
        busy = {each.name: each.cpu(self.start, self.end) / seconds for each in self.everybody}
        edge = max((each.name for each in self._edges), key=busy.__getitem__)
        host = max((each.name for each in self._hosts), key=busy.__getitem__)
        descriptors = max(line["open"] for each in self.everybody for line in each.having("open"))
        shares = {
            f"one core, by {edge}": busy[edge],
            f"one core, by {host}": busy[host],
            f"all {cores} cores of this machine": sum(busy.values()) / cores,
            "descriptors of a process": descriptors / resource.getrlimit(resource.RLIMIT_NOFILE)[0],
            "memory of this machine": used / memory,
        }
        return dict(sorted(shares.items(), key=lambda item: -item[1]))
