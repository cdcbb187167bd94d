"""Divides a machine's cores among the processes that compute on it.

A launcher knows how many processes it puts on a machine, but only these processes know how many
cores they may use there. So the launcher passes the number of processes in an environment variable.
"""

from __future__ import annotations

import os

from hierfl.errors import ConfigError
from hierfl.process.resources import count_usable_cores, read_cpu_quota

PROCESSES_VARIABLE = "HIERFL_COMPUTING_PROCESSES"
"""The environment variable with the number of processes that share cores and a CPU quota."""

CONTAINERS_VARIABLE = "HIERFL_COMPUTING_CONTAINERS"
"""The environment variable with the number of containers that share the machine's cores.

Unlike processes, containers have a CPU quota each.
"""


def count_own_cores(default_processes: int = 1) -> int:
    """Return this process's share of the cores, at least 1.

    Args:
        default_processes: how many processes compute on this machine, if no launcher has said it.

    Raises:
        ConfigError: if one of the variables is not a positive integer.
    """
    containers = _read_count(CONTAINERS_VARIABLE)
    processes = _read_count(PROCESSES_VARIABLE) or (1 if containers else default_processes)
    cores = min(count_usable_cores() / (containers or 1), read_cpu_quota())
    return max(1, int(cores / max(1, processes)))


def build_share_environment(processes: int) -> dict[str, str]:
    """Return the variables with which some child processes divide this process's share."""
    return {PROCESSES_VARIABLE: str(max(1, processes) * (_read_count(PROCESSES_VARIABLE) or 1))}


def _read_count(variable: str) -> int | None:
    if not (text := os.environ.get(variable)):
        return None
    if not text.isdecimal() or int(text) < 1:
        raise ConfigError(variable, f"should be a number of at least 1, got {text!r:.40}")
    return int(text)
