"""Supervises the processes of a run: restarts those that die, and stops all at the end."""

from __future__ import annotations

import os
import sys
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from sched import scheduler
from time import monotonic
from typing import NoReturn

from hierfl.config import Config
from hierfl.errors import ConfigError, HierflError, ParentFailed
from hierfl.process.manager import (
    ManagedProcess,
    ProcessManager,
    ProcessSpec,
    describe_exit_code,
    make_exit_error,
    open_log,
)

EXIT_GRACE_S = 30.0
"""Seconds that the cloud may outlive the first node that exits with code 0, and vice versa.

User code may still be writing files at the end of its program.
"""

ORPHAN_GRACE_S = 10.0
"""Seconds that nodes get to exit at the end of a run that has gone on without an edge."""

MAX_NODE_RESTARTS = 4
"""How often a run restarts one node by default; nobody may be watching an endless loop."""

RESTART_BACKOFF_RANGE_S = (0.2, 10.0)
"""Seconds before a node is restarted: the first and the longest delay of the back-off."""

_REPORTED_EXIT_CODES = (HierflError.exit_code, ConfigError.exit_code, ParentFailed.exit_code)

BACKOFF_RESET_S = 30.0
"""After running this many seconds, a node that dies is restarted with the first delay again."""


@dataclass(frozen=True)
class NodePlacement:
    """Where and with which addresses and environment the processes of a run are started.

    Attributes:
        config: the federation, with the `hosts` of this start.
        overrides: `key=value` strings for all nodes, which fix the addresses.
        namespaces: node -> its network namespace; nodes that are not listed use the launcher's.
        environment: variables for all nodes.
        launch_prefixes: process -> the command prefix that starts it on another machine; see
            `ProcessSpec.remote_prefix`.
        check: see `ProcessSupervisor`.
        process_environments: process -> further variables for that process alone.
    """

    config: Config
    overrides: Sequence[str]
    namespaces: Mapping[str, str] = field(default_factory=dict)
    environment: Mapping[str, str] = field(default_factory=dict)
    launch_prefixes: Mapping[str, Sequence[str]] = field(default_factory=dict)
    check: Callable[[], None] = field(default=lambda: None)
    process_environments: Mapping[str, Mapping[str, str]] = field(default_factory=dict)


class ProcessSupervisor:
    """Starts nodes, restarts those that die, and stops all at the end of the run.

    Args:
        processes: starts and stops the nodes.
        max_restarts: how often each node is restarted; a further death ends the run.
        endless: whether the processes are services, for which exit code 0 also counts as dying.
        check: called before a node is restarted or reported as failed; an exception from this
            function ends the run instead.
        can_go_on: returns whether the run can go on without the named processes; then their death
            only causes a warning.
        can_survive_kill: returns whether the run can go on without the named processes, given that
            the last process to die was killed or has crashed. An error that a node reports itself
            still ends the run.
        report_death: receives the name of a process that has died, how it has ended, and whether
            it stays dead.
        is_over: returns whether the run has its result; no process is restarted after that.
        report_stop: called before the remaining nodes are stopped.

    Attributes:
        cut_short: the processes that have died after the run had its result, or have not ended in
            time. What they do at their end may be left undone.
    """

    def __init__(
        self,
        processes: ProcessManager,
        *,
        max_restarts: float,
        endless: bool = False,
        check: Callable[[], None] = lambda: None,
        can_go_on: Callable[[Collection[str]], bool] = lambda dead: False,
        can_survive_kill: Callable[[Collection[str]], bool] = lambda dead: False,
        report_death: Callable[[str, str, bool], None] = lambda name, text, is_final: None,
        is_over: Callable[[], bool] = lambda: False,
        report_stop: Callable[[], None] = lambda: None,
    ) -> None:
        self.cut_short: set[str] = set()
        self._report_stop = report_stop
        self._is_over = is_over
        self._report_death = report_death
        self._can_go_on = can_go_on
        self._can_survive_kill = can_survive_kill
        self._dead: dict[str, str] = {}  # the role by process name
        self._check = check
        self._processes = processes
        self._max_restarts = max_restarts
        self._restarts: Counter[str] = Counter()
        self._endless = endless
        self._timers = scheduler()
        self._restart_delays: dict[str, float] = {}

    def run(self, commands: Sequence[ProcessSpec]) -> None:
        """Run `commands` until the cloud exits with code 0.

        All nodes are stopped when this returns or raises, role by role in reverse order. The cloud
        of a run is stopped first, since it would record all others as missing.

        Raises:
            HierflError: a node failed, with the end of its log.
        """
        roles = [*reversed(dict.fromkeys(command.role for command in commands))]
        if not self._endless:  # a SuperNode signs off at its SuperLink, which must still run
            roles.insert(0, "cloud")
        try:
            for command in commands:
                self._processes.start(command)
            self._supervise()
        finally:
            self._report_stop()
            for role in roles:
                left = self._processes.running
                self._processes.stop(process for process in left if process.command.role == role)

    def _supervise(self) -> None:
        """Wait until the cloud has finished, then a limited time for the other nodes."""
        while True:
            delay = self._timers.run(blocking=False)  # seconds until the next timer is due
            ended = self._processes.wait_for_next_exit(
                inf if delay is None else monotonic() + delay
            )
            if ended is None:
                continue
            is_cloud = ended.command.role == "cloud"
            if ended.exit_code == 0 and is_cloud and not self._endless:
                break
            is_error = is_cloud and ended.exit_code in _REPORTED_EXIT_CODES
            if ended.exit_code and self._is_over() and not is_error:
                self._note_late_death(ended.command)
                if is_cloud:
                    break
            else:
                self._handle_exit(ended)
        ended_at = monotonic()
        while self._processes.running:
            # The children of a dead parent never learn of the end, so they get only a short time.
            has_orphans = not {"cloud", "edge"}.isdisjoint(self._dead.values())
            grace_s = ORPHAN_GRACE_S if has_orphans else EXIT_GRACE_S
            ended = self._processes.wait_for_next_exit(ended_at + grace_s)
            if ended is None:
                break
            if ended.exit_code:
                self._note_late_death(ended.command)
        self.cut_short.update(process.command.name for process in self._processes.running)

    def _note_late_death(self, command: ProcessSpec) -> None:
        self._dead[command.name] = command.role
        self.cut_short.add(command.name)

    def _handle_exit(self, process: ManagedProcess) -> None:
        code = process.exit_code
        has_restarts_left = self._restarts[process.command.name] < self._max_restarts
        may_restart = has_restarts_left and not _is_permanent_failure(process)
        is_final = code and not may_restart
        dead = {*self._dead, process.command.name}
        was_killed = code not in _REPORTED_EXIT_CODES
        if is_final and (self._can_go_on(dead) or (was_killed and self._can_survive_kill(dead))):
            self._continue_without_process(process)
        elif (code == 0 and not self._endless) or (
            code == ParentFailed.exit_code and not may_restart
        ):
            # The node has only followed its parent. Wait for the parent's exit, which either ends
            # the run normally or reports the real cause.
            grace_s = EXIT_GRACE_S
            if code == 0:
                grace_s = compute_exit_grace_s(len(self._processes.running), os.cpu_count() or 1)
            self._timers.enter(grace_s, 0, self._fail_run, (process,))
        elif not may_restart:
            self._fail_run(process)
        else:
            self._check()
            self._schedule_restart(process)

    def _continue_without_process(self, process: ManagedProcess) -> None:
        self._check()
        command = process.command
        self._dead[command.name] = command.role
        if process.exit_code != ParentFailed.exit_code:  # otherwise its parent is named
            text = f"{_describe_end(process)}; going on without it (see {command.log})"
            print(f"warning: {command.name} {text}", file=sys.stderr, flush=True)
            self._report_death(command.name, text, True)

    def _schedule_restart(self, process: ManagedProcess) -> None:
        command = process.command
        self._restarts[command.name] += 1
        first_delay, max_delay = RESTART_BACKOFF_RANGE_S
        if monotonic() - process.started_at > BACKOFF_RESET_S:
            self._restart_delays.pop(command.name, None)
        delay = self._restart_delays.get(command.name, first_delay)
        self._restart_delays[command.name] = min(2 * delay, max_delay)
        text = f"{_describe_end(process)}; restarts in {delay:g} s"
        with open_log(command.log) as log, suppress(OSError):  # a full disk does not stop the run
            log.write(f"--- {text}\n".encode())
        self._report_death(command.name, text, False)
        self._timers.enter(delay, 0, self._restart_process, (command,))

    def _restart_process(self, command: ProcessSpec) -> None:
        if command.role != "cloud" and self._is_over():  # it would wait for its parent in vain
            self._note_late_death(command)
        else:
            self._processes.start(command)

    def _fail_run(self, process: ManagedProcess) -> NoReturn:
        self._check()
        self._report_death(process.command.name, _describe_end(process), True)
        raise make_exit_error(process)


def _describe_end(process: ManagedProcess) -> str:
    assert process.exit_code is not None
    return f"ended with {describe_exit_code(process.exit_code)}"


def compute_exit_grace_s(processes: int, cores: int) -> float:
    """Return how long the cloud may outlive a node that has finished.

    All processes unload their libraries at once, so the cloud has only its share of a core.
    """
    return EXIT_GRACE_S * max(1.0, processes / (2 * cores))


def _is_permanent_failure(process: ManagedProcess) -> bool:
    """Whether a restart would not help: bad configuration, or a cloud that aborted the run."""
    return process.exit_code == 2 or (process.command.role == "cloud" and process.exit_code == 1)
