"""A simulated federation: starts the nodes of a schedule, and lets its faults happen."""

from __future__ import annotations

import copy
import json
import shutil
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

from hierfl.cli import roles
from hierfl.cli.run_context import RESTART_EXIT_CODE
from hierfl.errors import ConfigError, HierflError
from tests.simulator.disks import SyncedFiles
from tests.simulator.network import Network
from tests.simulator.nodes import run_command
from tests.simulator.rpc import route_grpc
from tests.simulator.scheduler import Process
from tests.simulator.schedules import DISK_FAULT_KINDS, FOREVER, Fault, Schedule
from tests.simulator.system import SYSTEM

MAX_RESTARTS = 8
"""How often a node that fails is started again; a crash loop has five times as many."""


@dataclass
class Machine:
    """The machine of one node.

    Attributes:
        folder: --state or --out.
        former_folders: the cloud's --out before each new run.
        process: the node's running process.
        exit_code: the exit code of its last process; None if it runs, is starting or was killed.
        error: the message with which it has failed.
        outages: the number of faults that keep the node from being started.
        crash_loops: the number of faults that kill the node whenever it works on a round.
        changed_at: when a process last began or ended.
        failed_at: when a process last ended with an error.
        disk_faults: the kinds of the faults that its disk has now.
        lost_disks: how often its disk was replaced by an empty one.
    """

    name: str
    folder: Path
    former_folders: list[Path] = field(default_factory=list)
    process: Process | None = None
    exit_code: int | None = None
    error: str = ""
    outages: int = 0
    crash_loops: int = 0
    restarts: int = 0
    changed_at: float = 0.0
    failed_at: float = 0.0
    disk_faults: list[str] = field(default_factory=list)
    lost_disks: int = 0


class Federation:
    """The machines of a schedule, with their files in `folder`.

    Attributes:
        pending_changes: the number of faults and repairs whose timers are running.
        changed_at: when a fault last began or ended.
        open_faults: the number of faults that have begun and are not repaired.
        on_process_end: called when a process has exited or was killed.
    """

    def __init__(self, schedule: Schedule, folder: Path) -> None:
        self.schedule = schedule
        self.scheduler = SYSTEM.reset(schedule.seed)
        self._topology = folder / "tree.yaml"
        self._topology.write_text(json.dumps(_complete_topology(schedule)))
        self.config = roles.load_resolved_config(self._topology, [])
        tree = self.config.tree
        hosts = {self.config.address_of(name): name for name in tree.children}
        self.network = Network(self.scheduler, hosts, schedule.delay_s)
        route_grpc(self.network)
        names = [*tree.children, *tree.devices]
        self.machines = {name: Machine(name, folder / name) for name in names}
        self.pending_changes = 0
        self.changed_at = 0.0
        self.open_faults = 0
        self.on_process_end: Callable[[Machine], None] = lambda machine: None
        self._synced_files = SyncedFiles()
        self._rounds = count()
        self._pids = count(2)
        self._pauses = Counter[Process]()
        self.count_round()
        for machine in self.machines.values():
            self._start_soon(machine)

    def count_round(self) -> None:
        """Set the timers of the faults that follow the round which the cloud has just ended."""
        number = next(self._rounds)
        for fault in self.schedule.faults:
            if fault.after_round == number:
                self._plan_change(fault.delay_s, partial(self._begin_fault, fault))

    def crash_if_looping(self) -> None:
        """Kill the running process if its node is in a crash loop; it is started again at once."""
        machine = self.machines.get(self.scheduler.process.name)
        if machine is not None and machine.crash_loops:
            self.scheduler.log(machine.name, "** crashes")
            self._end_process(machine)
            machine.restarts += 1
            if machine.restarts == 5 * MAX_RESTARTS:
                machine.outages += 1
                self.changed_at = self.scheduler.now
            self._start_soon(machine, 3.0)
            self.scheduler.block()

    def find_disk_fault(self, path: str) -> str:
        """Return the kind of fault that keeps the running process from writing a path, or ""."""
        machine = self.machines.get(getattr(self.scheduler.process, "name", ""))
        is_broken = machine and machine.disk_faults and path.startswith(str(machine.folder))
        return machine.disk_faults[-1] if is_broken else ""

    def sync_file(self, descriptor: int) -> None:
        """Stand in for `os.fsync` in the running process."""

        def wait() -> None:
            if seconds := self.schedule.sync_s.get(self.scheduler.process.name):
                SYSTEM.sleep(seconds)

        self._synced_files.sync(descriptor, wait)

    # -- processes -------------------------------------------------------------------------------

    def _start_soon(self, machine: Machine, pause_s: float = 0.0) -> None:
        machine.exit_code = None
        seconds = pause_s + self.scheduler.random.uniform(0.5, 2.5)
        self.scheduler.call_later(seconds, self._start, machine)

    def _start(self, machine: Machine) -> None:
        if machine.process is None and not machine.outages:
            self.scheduler.note(machine.name, "starts")
            self.network.firewalled.discard(machine.name)
            machine.process = Process(machine.name, self.scheduler.now, pid=next(self._pids))
            machine.exit_code = None
            machine.changed_at = self.scheduler.now
            self.scheduler.start_thread(machine.process, partial(self._run_node, machine))

    def _run_node(self, machine: Machine) -> None:
        is_deployed = self.schedule.is_deployed
        role = self.config.tree.roles.get(machine.name, "cloud")
        code = 0
        machine.error = ""
        try:
            run_command(role, machine.name, self._topology, machine.folder, is_deployed)
        except SystemExit as exit_:
            code = exit_.code
        except HierflError as error:
            code = error.exit_code
            machine.error = error.message
            machine.failed_at = self.scheduler.now
        except OSError as error:  # the command line turns it into a message
            if not machine.disk_faults:
                raise
            code = 1
            machine.error = str(error)
            machine.failed_at = self.scheduler.now
        self.scheduler.note(machine.name, f"exits with {code} {machine.error}")
        self._end_process(machine)
        machine.exit_code = code
        may_restart = is_deployed and machine.restarts < MAX_RESTARTS
        if code == RESTART_EXIT_CODE:
            self._start_soon(machine)
        elif may_restart and code not in (0, ConfigError.exit_code):
            machine.restarts += 1
            self._start_soon(machine, 3.0)

    def _end_process(self, machine: Machine) -> None:
        if machine.process is not None:
            machine.process.is_alive = False
            self.network.close_sockets(machine.process)
            machine.process = None
            machine.changed_at = self.scheduler.now
            self.on_process_end(machine)
        self.scheduler.call_later(15.0, self._raise_firewall, machine)

    def _raise_firewall(self, machine: Machine) -> None:
        # Nodes then make an attempt every 20 s instead of every second, which is cheaper.
        if machine.process is None:
            self.network.firewalled.add(machine.name)

    # -- faults ----------------------------------------------------------------------------------

    def _plan_change(self, seconds: float, change: partial[None]) -> None:
        def apply() -> None:
            self.pending_changes -= 1
            self.changed_at = self.scheduler.now
            change()
            self.network.apply_changes()

        if seconds < FOREVER:
            self.pending_changes += 1
            self.scheduler.call_later(seconds, apply)

    def _begin_fault(self, fault: Fault) -> None:
        machine = self.machines[fault.node]
        process = machine.process
        if machine.exit_code is not None or (fault.kind == "pause" and process is None):
            return
        self.scheduler.note(fault.node, f"FAULT: {fault.kind} {fault.peer}")
        self._count_fault(fault, process, 1)
        if machine.outages:
            self._end_process(machine)
        if fault.kind == "pause":
            process.is_paused = True
        elif fault.kind == "power cut":
            self._synced_files.drop_unsynced_writes(machine.folder)
        elif fault.kind == "lost disk":
            shutil.rmtree(machine.folder, ignore_errors=True)
            machine.lost_disks += 1
        elif fault.kind == "new run":
            machine.former_folders.append(machine.folder)
            machine.folder = machine.folder.with_name(f"{machine.folder.name}-new")
        self._plan_change(fault.lasts_s, partial(self._repair, fault, process))

    def _repair(self, fault: Fault, process: Process | None) -> None:
        self.scheduler.note(fault.node, f"REPAIRED: {fault.kind} {fault.peer}")
        self._count_fault(fault, process, -1)
        machine = self.machines[fault.node]
        if fault.kind == "pause" and not self._pauses[process]:
            self.scheduler.resume(process)
        elif fault.kind in DISK_FAULT_KINDS and machine.exit_code != 0:
            if fault.node in self.config.tree.children:  # the manual asks for a restart
                self._end_process(machine)
            machine.restarts = 0
            self._start(machine)
        elif machine.exit_code is None:
            self._start(machine)

    def _count_fault(self, fault: Fault, process: Process | None, change: int) -> None:
        machine = self.machines[fault.node]
        self.open_faults += change
        if fault.kind in ("pause", "power cut"):
            self.network.silent[fault.node] += change
        if fault.kind == "cut":
            self.network.cuts[fault.node, fault.peer] += change
        elif fault.kind == "crash loop":
            machine.crash_loops += change
        elif fault.kind == "pause":
            self._pauses[process] += change
        elif fault.kind in DISK_FAULT_KINDS:
            (machine.disk_faults.append if change > 0 else machine.disk_faults.remove)(fault.kind)
        else:
            machine.outages += change


def _complete_topology(schedule: Schedule) -> dict[str, Any]:
    """Return a schedule's topology with the task, the algorithm and addresses."""
    keys = schedule.topology
    task = "TinySharedTask" if "data" in keys else "TinyTask"
    algorithm = {
        "rounds": schedule.rounds,
        "edge_steps": 2,
        "batch_size": 4,
        "name": "hier-signsgd",
    }
    topology = {
        "model": "linear",
        "task": f"hierfl.simulated_tasks:{task}",
        "data": {"partition": {"kind": "own"}},
        "cloud": {},
        **copy.deepcopy(keys),
        "algorithm": {**algorithm, **keys.get("algorithm", {})},
    }
    parents = [topology["cloud"], *topology["edges"]]
    for port, parent in enumerate(parents, start=4700):
        parent["address"] = f"127.0.0.1:{port}"
        parents += parent.get("edges", ())
    return topology
