"""Measures the memory and CPU that this process uses and may use.

The numbers come from psutil. Only what psutil lacks is read here: the limits of Linux control
groups (cgroups), and the peak memory on Linux and macOS.
"""

from __future__ import annotations

import math
import os
import re
import sys
import warnings
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil

if sys.platform != "win32":
    import resource

CGROUP_MEMORY_FILES = (
    ("memory.max", "memory.current"),
    ("memory.limit_in_bytes", "memory.usage_in_bytes"),
)
"""The files with the memory limit and usage of a control group, in cgroup v2 and v1."""

_NO_MEMORY_LIMIT = 1 << 60
"""cgroup v1 writes "no limit" as a number above this one."""


def read_kernel_file(file: Path) -> str:
    """Return the stripped text of a file in /proc or /sys; "" if it cannot be read."""
    try:
        return file.read_text("utf-8", "replace").strip()
    except OSError:
        return ""


def read_kernel_counters(file: Path) -> dict[str, int]:
    """Parse the `NAME NUMBER` lines of a file in /proc or /sys; kB are converted to bytes."""
    lines = re.findall(r"^(\w+):?[ \t]+(\d+)( kB)?$", read_kernel_file(file), re.MULTILINE)
    return {name: int(number) * (1024 if unit else 1) for name, number, unit in lines}


def count_usable_cores() -> int:
    """Return the number of cores that this process may use; if it is not known, all cores."""
    if sys.platform == "linux":  # a container or `taskset` may restrict the cores
        cores = len(os.sched_getaffinity(0))
        # Not every Slurm cluster binds a job to its cores.
        job_cores = os.environ.get("SLURM_CPUS_ON_NODE", "")
        return min(cores, int(job_cores) or cores) if job_cores.isdecimal() else cores
    return os.cpu_count() or 1


def read_cpu_quota(root: Path = Path("/")) -> float:
    """Return the lowest CPU quota of this process's control groups, in cores; inf without one."""
    quotas = [math.inf]
    names = "cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us"  # version 2, or version 1
    for groups in _list_cgroup_chains("cpu.max", root):
        for group in groups:
            limit = " ".join(read_kernel_file(group / name) for name in names).strip()
            if match := re.fullmatch(r"([1-9]\d*) ([1-9]\d*)", limit):
                quotas.append(int(match[1]) / int(match[2]))
    return min(quotas)


def read_machine_cpu_times() -> tuple[float, float] | None:
    """Return the busy and the idle seconds of all cores since boot; None if they are unknown."""
    try:
        times = psutil.cpu_times()._asdict()
    except OSError:
        return None
    # Systems have different fields. Linux's `guest` is part of `user`, `steal` is the time of other
    # virtual machines, and Windows' `interrupt` and `dpc` are part of `system`.
    busy = sum(times.get(name, 0.0) for name in ("user", "nice", "system", "irq", "softirq"))
    return busy, times["idle"] + times.get("iowait", 0.0)


def read_total_memory() -> int:
    """Return the size of this machine's physical memory, in bytes."""
    return psutil.virtual_memory().total


def read_resident_memory() -> int:
    """Return the resident set size of this process in bytes, or its peak if that is unreadable."""
    try:
        return psutil.Process().memory_info().rss
    except (psutil.Error, OSError):  # a sandbox may hide /proc
        return read_peak_memory()


def read_peak_memory() -> int:
    """Return the largest resident set size that this process has had so far, in bytes."""
    if sys.platform == "win32":
        return int(psutil.Process().memory_info().peak_wset)
    else:
        # On Linux, getrusage would start from the peak of the parent process.
        status = read_kernel_counters(Path("/proc/self/status")) if sys.platform == "linux" else {}
        if peak := status.get("VmHWM"):
            return peak
        unit = 1 if sys.platform == "darwin" else 1024  # see getrusage(2) of each system
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit


def read_available_memory() -> tuple[int, int]:
    """Return the available bytes of memory and of swap.

    The page cache counts as available, and so does the memory of this process, which exits before
    a node starts. In a control group (a container, a service, a Slurm job) with a memory limit, the
    result is the remainder of the limit, without swap. On systems other than Linux, the result is
    the machine's total memory, without swap.
    """
    if sys.platform != "linux":
        return read_total_memory(), 0
    with warnings.catch_warnings():
        # psutil warns if a sandbox lacks counters that are not used here, such as pages swapped in.
        warnings.simplefilter("ignore", RuntimeWarning)
        ram = psutil.virtual_memory().available + _read_private_memory()
        swap = psutil.swap_memory().free
    left = read_free_memory_of_cgroups()
    return (ram, swap) if left is None else (min(ram, left), 0)


def read_free_memory_of_cgroups(root: Path = Path("/")) -> int | None:
    """Return the bytes that this process's control groups still allow; None if none has a limit.

    The groups above the process's own count too: Slurm limits the job's, and systemd a slice's.
    """
    remainders = []
    for limit, use in CGROUP_MEMORY_FILES:
        for groups in _list_cgroup_chains(limit, root):
            for group in groups:
                with suppress(OSError):  # a group without the controller lacks the files
                    remainder = read_cgroup_free_memory((group / limit, group / use))
                    if remainder is not None:
                        remainders.append(remainder)
    return min(remainders, default=None)


def read_memory_limit(root: Path = Path("/")) -> int | None:
    """Return the lowest memory limit of this process's control groups, in bytes, or None."""
    limits = []
    for file, _ in CGROUP_MEMORY_FILES:
        for groups in _list_cgroup_chains(file, root):
            for group in groups:
                limit = read_kernel_file(group / file)
                if limit.isdecimal() and int(limit) < _NO_MEMORY_LIMIT:
                    limits.append(int(limit))
    return min(limits, default=None)


def read_usable_memory() -> int:
    """Return the machine's memory in bytes, or the lower limit of a container, service or job."""
    total = read_total_memory()
    return min(total, read_memory_limit() or total)


def find_memory_events(root: Path = Path("/")) -> Path | None:
    """Return the file in which this process's control group counts kills for lack of memory."""
    names = "memory.events", "memory.oom_control"  # version 2, or version 1
    files = (folder / name for name in names for folder in find_cgroup_folders(name, root))
    return next(files, None)


def _read_private_memory() -> int:
    """Return the bytes that this process shares with no other process; 0 if that is unknown."""
    try:
        return psutil.Process().memory_full_info().uss
    except (psutil.Error, OSError):
        return 0


def find_cgroup_folders(file: str, root: Path = Path("/")) -> Iterator[Path]:
    """Yield the folders of this process's control groups that have a file, such as `cpu.stat`."""
    with suppress(OSError):  # a folder may not be read
        for groups in _list_cgroup_chains(file, root):
            folders = (groups[0], groups[-1])  # a container may see its own as the top
            yield from [folder for folder in folders if (folder / file).exists()][:1]


def _list_cgroup_chains(file: str, root: Path) -> list[list[Path]]:
    """Return the folders from this process's group up to the top, per hierarchy for a file."""
    chains = []
    for line in read_kernel_file(root / "proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)  # version 2 names no controllers
        if not controllers or file.partition(".")[0] in controllers.split(","):
            top = root / "sys/fs/cgroup" / controllers
            own_group = Path(path.lstrip("/"))
            chains.append([top / group for group in (own_group, *own_group.parents)])
    return chains


def read_cgroup_free_memory(files: tuple[Path, Path]) -> int | None:
    """Return the bytes that a control group may still allocate; None if it has no limit.

    Args:
        files: the group's files with the limit and the usage; see `CGROUP_MEMORY_FILES`.
    """
    limit, use = (file.read_text(encoding="utf-8").strip() for file in files)
    if limit == "max" or int(limit) >= _NO_MEMORY_LIMIT:
        return None
    counters = read_kernel_counters(files[0].with_name("memory.stat"))
    # In cgroup v1, only the counters `total_*` include the groups below, as the usage does.
    cached = sum(
        counters.get(f"total_{name}", counters.get(name, 0))
        for name in ("inactive_file", "active_file")
    )
    return min(int(limit), max(0, int(limit) - int(use)) + cached + _read_private_memory())
