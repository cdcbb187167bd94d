"""Judges whether a node's systemd unit is running, failing, done or stopped.

systemd's own state is not enough: a unit that is killed and restarted again and again is "active"
most of the time. So the number of restarts, the age of the process and the journal count too.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Literal

from hierfl.units import DAY_S, format_count

UnitCondition = Literal["running", "restarting", "failed", "done", "stopped", "not installed"]

MIN_RESTARTS = 2
STABLE_AFTER_S = 600.0
"""After `MIN_RESTARTS` restarts, a unit counts as restarting until it has run for these seconds.

After a kill for lack of memory, the unit must run for a day, since a node needs its memory only
during a run.
"""

KILLED_FOR_MEMORY = "killed for lack of memory"

_RESULT_PATTERN = re.compile(r"Failed with result '([\w-]+)'")
_EXIT_PATTERN = re.compile(r"Main process exited, code=\w+, status=(\S+)")
_ERROR_PATTERN = re.compile(r"(?:^|: )error: (.*)|^(\w+(?:Error|Exception): .*)")


@dataclass(frozen=True)
class UnitState:
    """The state of a node's unit.

    Attributes:
        condition: `done` is a node that has exited at the end of its run.
        systemd_state: systemd's own words, such as "active (running)".
        restarts: how often systemd has restarted the node since it was last started by a command.
        exit_code: the exit code of the node's last process; 0 while it runs.
        cause: why a node is restarting or has failed, with its own advice on further lines.
        age_s: seconds since the node's last process was started; 0 if that is not known.
    """

    condition: UnitCondition
    systemd_state: str
    restarts: int = 0
    exit_code: int = 0
    cause: str = ""
    age_s: float = 0.0

    @classmethod
    def from_properties(
        cls, properties: Mapping[str, str], log: Sequence[str], uptime_s: float
    ) -> UnitState:
        """Judge a unit by `systemctl show`, its journal's last lines, and its host's time awake."""
        active = properties.get("ActiveState", "unknown")
        sub_state = properties.get("SubState", "")
        result = properties.get("Result", "success")
        restarts = _parse_count(properties, "NRestarts")
        exit_code = _parse_count(properties, "ExecMainStatus")
        started_s = _parse_count(properties, "ExecMainStartTimestampMonotonic") / 1e6
        age_s = uptime_s - started_s if started_s else 0.0
        cause = _find_cause(result, log)
        stable_after_s = DAY_S if cause == KILLED_FOR_MEMORY else STABLE_AFTER_S
        condition: UnitCondition = "running"
        if active == "failed":
            condition = "failed"
            sub_state += f", {result}"
        elif active == "inactive" and "Deployed" not in properties:
            condition = "not installed"
        elif active == "inactive":
            # `hierfl deploy stop` disables a unit, and systemd then forgets its exit code.
            is_disabled = properties.get("UnitFileState") == "disabled"
            condition = "stopped" if exit_code or is_disabled else "done"
        elif "auto-restart" in sub_state or (restarts >= MIN_RESTARTS and age_s < stable_after_s):
            condition = "restarting"
        if condition not in ("failed", "restarting"):
            cause = ""
        return cls(condition, f"{active} ({sub_state})", restarts, exit_code, cause, round(age_s))

    def describe(self) -> str:
        """Return the state in a few words, with the first line of its cause."""
        state = self.systemd_state
        if self.condition == "restarting":
            state = f"keeps failing, after {format_count(self.restarts, 'restart')}"
        elif self.condition == "not installed":
            state += ": not installed"
        cause = self.cause.partition("\n")[0]
        return f"{state}: {cause}" if cause else state


def _parse_count(properties: Mapping[str, str], name: str) -> int:
    text = properties.get(name, "")
    return int(text) if text.isdecimal() else 0


def _find_cause(result: str, log: Sequence[str]) -> str:
    """Return why a unit's process has ended the last time; "" if that is not known."""
    ends = [index for index, line in enumerate(log) if _RESULT_PATTERN.search(line)]
    if ends:  # systemd forgets the result when it restarts the unit
        first = ends[-2] + 1 if len(ends) > 1 else 0
        log = log[first : ends[-1] + 1]
    text = "\n".join(log)
    if result == "oom-kill" or re.search("'oom-kill'|by the OOM killer", text):
        return KILLED_FOR_MEMORY
    status = exited[1] if (exited := _EXIT_PATTERN.search(text)) else ""
    if status.startswith(("9/", "137")):  # where systemd cannot see the kernel's reason
        return "killed by SIGKILL, as when memory runs out"
    for index in reversed(range(len(log))):
        if error := _ERROR_PATTERN.search(log[index]):
            advice = takewhile(lambda line: line.startswith("  "), log[index + 1 :])
            return "\n".join([error[1] or error[2] or "", *map(str.strip, advice)]).strip()
    return f"it has ended with the status {status}" if status else ""
