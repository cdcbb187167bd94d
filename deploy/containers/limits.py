"""Turns `--cpus` and `--memory` of `hierfl compose` into the limits of each container."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any

from hierfl.config.validators import make_unknown_node_error
from hierfl.deploy.containers.project import ComposeProject
from hierfl.errors import ConfigError
from hierfl.process.container_advice import SHARED_MEMORY_SIZE

MIN_CPUS = 0.01
"""The lowest quota that Linux takes: 1 ms in Docker's period of 100 ms."""

MIN_MEMORY_MIB = 64
"""The lowest memory limit; with less memory, a container may be killed before it can say why."""


def build_service_limits(
    project: ComposeProject, cpus: Sequence[str], memory: Sequence[str]
) -> dict[str, dict[str, Any]]:
    """Return the keys that limit each container's service, by its name.

    Args:
        project: the containers.
        cpus: `CORES` for each container of devices, or `NAME=CORES`, which takes precedence.
        memory: `SIZE` for each container of devices, or `NAME=SIZE`, which takes precedence.

    Raises:
        ConfigError: if a value is wrong, or no container has a given name.
    """
    limits: dict[str, dict[str, Any]] = {
        name: {"shm_size": SHARED_MEMORY_SIZE} for name in project.roles
    }
    for name, cores in _assign_values(project, "--cpus", cpus, _parse_cores).items():
        limits[name]["cpus"] = cores
    for name, size in _assign_values(project, "--memory", memory, _parse_size).items():
        # Without the second key, a container may use as much again of the host's swap.
        limits[name] |= {"mem_limit": size, "memswap_limit": size}
        limits[name]["shm_size"] = size  # shared memory counts as the container's memory
    return limits


def _assign_values(
    project: ComposeProject, option: str, texts: Sequence[str], parse: Callable[[str], object]
) -> dict[str, object]:
    devices = [name for name, role in project.roles.items() if role == "device"]
    common: dict[str, object] = {}
    named = {}
    for text in texts:
        name, has_name, value = text.rpartition("=")
        if has_name:
            _check_container_name(project, option, name)
            named[name] = parse(value)
        else:
            common = dict.fromkeys(devices, parse(value))
    return common | named


def _check_container_name(project: ComposeProject, option: str, name: str) -> None:
    if name in project.roles:
        return
    for host, devices in project.config.hosts.items():
        if name in devices:
            hint = f"Limit {host}, or take {name} out of `hosts`."
            raise ConfigError(option, f"{name} shares the container {host}", hint)
    suggestion = make_unknown_node_error("container", name, [*project.roles]).hint
    raise ConfigError(option, f"there is no container {name!r}", suggestion)


def _parse_cores(text: str) -> float:
    if not re.fullmatch(r"[0-9]*\.?[0-9]+", text) or float(text) < MIN_CPUS:
        problem = f"should be a number of cores from {MIN_CPUS}, got {text!r}"
        raise ConfigError("--cpus", problem, "For example: --cpus 0.5, or --cpus NAME=2")
    return float(text)


def _parse_size(text: str) -> str:
    """Return a size as all versions of Compose read it; the units are binary, as Docker's are."""
    match = re.fullmatch(r"([0-9]*\.?[0-9]+)([mg])(i?b)?", text.lower())
    mebibytes = 0  # a text that is no size gets the same error as a size that is too small
    if match:
        mebibytes_per_unit = 1024 if match[2] == "g" else 1
        mebibytes = round(float(match[1]) * mebibytes_per_unit)
    if mebibytes < MIN_MEMORY_MIB:
        problem = f"should be a size from {MIN_MEMORY_MIB}M, got {text!r}"
        raise ConfigError("--memory", problem, "For example: --memory 512M, or --memory NAME=2G")
    return f"{mebibytes}m"
