"""Runs one schedule after the other in this process, and describes their outcomes."""

from __future__ import annotations

import logging
import os
import re
import tempfile
import traceback
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

from hierfl.link import options
from tests.simulator.checks import Referee, Violation
from tests.simulator.disks import install_disk_faults
from tests.simulator.federation import Federation
from tests.simulator.nodes import (
    cache_pure_functions,
    detach_from_machine,
    replace_attribute,
    use_libyaml,
)
from tests.simulator.schedules import NAMED_SCHEDULES, Schedule, draw_schedule
from tests.simulator.system import SYSTEM

MEMORY_FOLDER = Path("/dev/shm")


@dataclass(frozen=True)
class Outcome:
    """The result of a schedule: the check that has failed or "", and all that has happened."""

    name: str
    failure: str
    replay: str
    timeline: str
    hash: str | None


class Simulator(logging.Handler):
    """Connects the nodes' code and log to the referee of the running schedule."""

    def __init__(self) -> None:
        super().__init__()
        self._referees: list[Referee] = []  # all are kept; see `Scheduler`
        detach_from_machine()
        cache_pure_functions()
        use_libyaml()
        logging.basicConfig(level=logging.INFO, handlers=[self], force=True)
        self._observe("edge.cluster.EdgeCluster._train_round", self._end_cluster_round)
        self._observe("rounds.runner.RoundRunner.close_round", self._end_round)
        self._observe("clients.device.TrainingDevice.vote", self._end_vote)
        self._observe("clients.replica.ModelReplica.measure_best_step", self._end_trial_step)
        self._observe_summed_statistics()
        install_disk_faults(self._prepare_write)
        os.fsync = self._sync_file

    def run(self, name: str) -> Outcome:
        """Run the schedule with a name or a seed."""
        schedule = NAMED_SCHEDULES.get(name) or draw_schedule(int(name))
        outcome = self._run_schedule(name, schedule)
        if schedule.must_keep_hash and not outcome.failure:
            undisturbed = self._run_schedule(name, replace(schedule, faults=[]))
            if outcome.hash != undisturbed.hash:
                return replace(outcome, failure="hash: it differs from that without faults")
        return outcome

    def _run_schedule(self, name: str, schedule: Schedule) -> Outcome:
        # Each schedule uses the same process ids, and draws the same random ones.
        options._METERS_BY_PROCESS.clear()
        options._make_process_id.cache_clear()
        failure = details = ""
        parent = MEMORY_FOLDER if MEMORY_FOLDER.is_dir() else None
        with tempfile.TemporaryDirectory(prefix="hierfl-simulator-", dir=parent) as folder:
            referee = Referee(Federation(schedule, Path(folder)))
            self._referees.append(referee)
            try:
                referee.run()
            except Violation as violation:
                failure = str(violation)
            except Exception as error:
                failure = f"crash: {error!r}"
                details = traceback.format_exc()
            final_hash = referee.read_final_hash()
        lines = [str(schedule), *SYSTEM.scheduler.timeline, details]
        timeline = re.sub(r"\S*hierfl-(simulator|replay)-\w+/", "", "\n".join(lines))
        return Outcome(name, failure, referee.replay_outcome, timeline, final_hash)

    def emit(self, record: logging.LogRecord) -> None:
        """Add a node's log line to the timeline; tracebacks, violations and bad files fail."""
        scheduler = SYSTEM.scheduler
        text = record.getMessage()
        scheduler.log(getattr(scheduler.process, "name", ""), text)
        if record.exc_info:
            scheduler.crashes.append(record.exc_info[1])
        elif "was disconnected and may connect again" in text and "recovery" not in text:
            scheduler.crashes.append(Violation(f"replicas: {text}"))
        elif text.startswith("cannot use "):  # no fault damages a file
            scheduler.crashes.append(Violation(f"checkpoint: {text}"))

    def _observe(self, method: str, observer: Callable[[Any, Any], None]) -> None:
        """Call `observer` with the object and the result after each call of a method by a node."""
        original = resolve_name(f"hierfl.{method}")

        def observed(owner: Any, *arguments: Any) -> Any:
            result = original(owner, *arguments)
            if SYSTEM.scheduler.process.name != "replay":
                observer(owner, result)
            else:  # a run must take some time
                SYSTEM.scheduler.now += 0.001
            return result

        replace_attribute(f"hierfl.{method}", observed)

    def _observe_summed_statistics(self) -> None:
        """Tell the referee whose masked statistics an edge is adding."""
        function = "hierfl.edge.enrolment.sum_masked_statistics"
        original = resolve_name(function)

        def observed(server: Any, cluster: Any, facts: dict[str, Any], timeout: float) -> Any:
            summed_devices = self._referees[-1].summed_devices
            summed_devices[SYSTEM.scheduler.process] = [*facts]
            result = original(server, cluster, facts, timeout)
            del summed_devices[SYSTEM.scheduler.process]
            return result

        replace_attribute(function, observed)

    def _prepare_write(self, path: str) -> str:
        """Check what a power cut before this write would leave; return the disk's fault, or ""."""
        if not self._referees:
            return ""
        referee = self._referees[-1]
        referee.check_before_write(path)
        return referee.federation.find_disk_fault(path)

    def _sync_file(self, descriptor: int) -> None:
        self._referees[-1].federation.sync_file(descriptor)

    def _end_vote(self, device: Any, ballot: object) -> None:
        self._crash_if_looping()
        schedule = self._referees[-1].federation.schedule
        if seconds := schedule.step_s + schedule.slow_s.get(device.start.node, 0):
            SYSTEM.sleep(seconds)

    def _end_trial_step(self, replica: Any, step: object) -> None:
        name = getattr(SYSTEM.scheduler.process, "name", "")
        if seconds := self._referees[-1].federation.schedule.slow_s.get(name, 0):
            SYSTEM.sleep(seconds)

    def _crash_if_looping(self) -> None:
        self._referees[-1].federation.crash_if_looping()

    def _end_cluster_round(self, edge: Any, report: object) -> None:
        self._crash_if_looping()
        self._referees[-1].note_cluster_round(edge)

    def _end_round(self, parent: Any, result: Any) -> None:
        self._crash_if_looping()
        self._referees[-1].check_round(parent, result)
