"""Reads a machine's sensors without root: CPU, memory, temperature, throttling and power.

CPU and memory come from psutil. The other values come from files in /sys on Linux, and from
`vcgencmd` on a Raspberry Pi; on other systems they are unknown.
"""

from __future__ import annotations

import math
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from hierfl.limits import MAX_METER_BYTES
from hierfl.process.commands import BoundedOutput
from hierfl.process.resources import (
    count_usable_cores,
    find_cgroup_folders,
    read_cpu_quota,
    read_kernel_counters,
    read_kernel_file,
    read_machine_cpu_times,
    read_resident_memory,
)

VCGENCMD_TRIES = 3
"""How often a query that has never worked is tried; only a Pi 5 has the power sensor."""

COMMAND_TIMEOUT_S = 5.0
"""The time limit in seconds of `vcgencmd` and of a user's meter command."""

MAX_RAPL_WATTS = 5000.0
"""The highest plausible power; more means that the RAPL counters were reset, as by a suspend."""

CROWDED_BUSY_SHARE = 0.9
"""A machine can count as crowded if its cores are busy for more than this share of the time."""

_CPU_SENSOR_NAME = re.compile("cpu|soc|pkg|coretemp|k10temp", re.IGNORECASE)
"""Matches the names of the CPU's thermal zones and hwmon chips."""

_COMPONENT_SENSOR_NAME = re.compile(r"amdgpu|nouveau|radeon|i915|xe|BAT\d*")
"""The hwmon chips of graphics cards and batteries, whose watts are not the machine's."""

_UNDER_VOLTAGE_BIT = 0b0001
_THROTTLED_BITS = 0b1110
"""Bits of `vcgencmd get_throttled` about the present; higher ones are about the past."""


SensorCounters = dict[str | Path, float]
"""Cumulative counters or their increases, by name; see `MachineSensors._read_counters`."""


class MachineSensors:
    """Measures the resource usage of this process, and the state of its machine.

    Args:
        root: the folder that contains sys, proc/self/cgroup and usr/bin/vcgencmd; for tests.
        stop_event: setting this event kills a running `vcgencmd`.
    """

    def __init__(self, root: Path = Path("/"), stop_event: threading.Event | None = None) -> None:
        self._root = root
        self._stop_event = stop_event or threading.Event()
        classes = root / "sys/class"
        zones = _glob_readable(classes, "thermal/*")
        chips = _glob_readable(classes, "hwmon/*")
        self._temperature_files = [
            *(
                zone / "temp"
                for zone in zones
                if _CPU_SENSOR_NAME.search(read_kernel_file(zone / "type"))
            ),
            *(
                chip / "temp1_input"
                for chip in chips
                if _CPU_SENSOR_NAME.search(read_kernel_file(chip / "name"))
            ),
        ]
        coolers = [
            zone for zone in zones if re.search("cpufreq|Proc", read_kernel_file(zone / "type"))
        ]
        self._cooling_state_files = [zone / "cur_state" for zone in coolers]
        # A Raspberry Pi's kernel reports a weak power supply also to those who lack `vcgencmd`.
        self._under_voltage_files = [
            chip / "in0_lcrit_alarm"
            for chip in chips
            if read_kernel_file(chip / "name") == "rpi_volt"
        ]
        self._rapl_zones = [
            zone
            for zone in _glob_readable(classes, "powercap/intel-rapl:*")
            if read_kernel_file(zone / "name").startswith("package")
        ]
        self._power_files = [
            file
            for chip in chips
            if not _COMPONENT_SENSOR_NAME.fullmatch(read_kernel_file(chip / "name"))
            for file in (
                _glob_readable(chip, "power1_input") or _glob_readable(chip, "power1_average")
            )
        ]
        self._cgroup = next(find_cgroup_folders("cpu.stat", root), None)
        is_pi = _glob_readable(root, "usr/bin/vcgencmd")
        self._vcgencmd_tries: dict[str, float] = dict.fromkeys(
            ("get_throttled", "pmic_read_adc"), VCGENCMD_TRIES if is_pi else 0
        )
        self._last_counters = self._read_counters()

    def read_metrics(self) -> tuple[dict[str, Any], float]:
        """Measure the interval since the last call.

        Returns:
            The available metrics, by key in `hierfl.telemetry.node_metrics.NODE_METRICS`, and the
            mean number of cores that this process has kept busy. The machine's power is divided
            among its processes in proportion to their CPU time.
        """
        before = self._last_counters
        self._last_counters = self._read_counters()
        deltas = {
            name: now - before[name] for name, now in self._last_counters.items() if name in before
        }
        own_cpu_s = deltas["own"]
        seconds = max(deltas["clock"], 1e-9)
        cpu_share = 1.0
        crowded = None
        if (busy := deltas.get("busy")) is not None:
            # The machine's counter is coarser than the process's, and may lag behind it.
            cpu_share = own_cpu_s / busy if busy > own_cpu_s else 1.0
            crowded = busy > CROWDED_BUSY_SHARE * (busy + deltas["idle"]) and cpu_share < 0.5
        degrees = [
            value / 1000 for file in self._temperature_files if (value := _read_number(file))
        ]
        cores = min(count_usable_cores(), read_cpu_quota(self._root))
        metrics = {
            "cpu": min(1.0, own_cpu_s / seconds / cores),
            "memory": read_resident_memory(),
            "celsius": max((value for value in degrees if -100 < value < 200), default=None),
            "throttled": self._detect_throttling(deltas),
            "crowded": crowded,
        }
        if power := self._measure_power(deltas, seconds):
            metrics |= {"source": power[0], "watts": power[1] * cpu_share}
        return {
            name: value for name, value in metrics.items() if value is not None
        }, own_cpu_s / seconds

    def _read_counters(self) -> SensorCounters:
        """Return the current values of the available cumulative counters.

        In seconds: `clock` is the monotonic clock, `own` the CPU time of this process, `busy` the
        CPU time of all processes and `idle` the idle time of all cores. `heat` counts the thermal
        throttlings of an Intel CPU, `quota` how often the control group has used up its CPU quota.
        The folder of each RAPL package is the key of its energy in microjoules.
        """
        first_cpu = self._root / "sys/devices/system/cpu/cpu0"
        counters: dict[str | Path, float | None] = {
            "clock": time.monotonic(),
            "own": time.process_time(),
            "heat": _read_number(first_cpu / "thermal_throttle/package_throttle_count"),
            "quota": read_kernel_counters(self._cgroup / "cpu.stat").get("nr_throttled")
            if self._cgroup
            else None,
            **{zone: _read_number(zone / "energy_uj") for zone in self._rapl_zones},
        }
        if cpu_times := read_machine_cpu_times():
            counters["busy"], counters["idle"] = cpu_times
        return {name: value for name, value in counters.items() if value is not None}

    def _detect_throttling(self, deltas: SensorCounters) -> str | None:
        """Return why the CPU is throttled; "" if it is not, None if no sensor is available."""
        files_by_cause = {"voltage": self._under_voltage_files, "heat": self._cooling_state_files}
        signs = [
            (cause, state > 0)
            for cause, files in files_by_cause.items()
            for file in files
            if (state := _read_number(file)) is not None
        ]
        if match := re.fullmatch(r"throttled=(0x[0-9a-f]+)", self._query_vcgencmd("get_throttled")):
            bits = int(match[1], 16)  # too low a voltage sets the other bits, too
            signs += [
                ("voltage", bits & _UNDER_VOLTAGE_BIT > 0),
                ("heat", bits & _THROTTLED_BITS > 0),
            ]
        signs += [(why, deltas[why] > 0) for why in ("heat", "quota") if why in deltas]
        return next((why for why, is_so in signs if is_so), "") if signs else None

    def _measure_power(self, deltas: SensorCounters, seconds: float) -> tuple[str, float] | None:
        """Return the kind of sensor and the machine's power in watts; None without a sensor."""
        rails = re.findall(
            r"(\w+)_([AV]) \w+\(\d+\)=(\d+\.?\d*)", self._query_vcgencmd("pmic_read_adc")
        )
        amperes, volts = ({rail: float(x) for rail, unit, x in rails if unit == u} for u in "AV")
        if both := amperes.keys() & volts.keys():
            return "pmic", sum(amperes[rail] * volts[rail] for rail in both)
        if self._rapl_zones and all(zone in deltas for zone in self._rapl_zones):
            used = [  # the counters start again at 0, after minutes
                deltas[zone] % (_read_number(zone / "max_energy_range_uj") or 2**64)
                for zone in self._rapl_zones
            ]
            watts = sum(used) / 1e6 / seconds
            return ("rapl", watts) if watts < MAX_RAPL_WATTS else None
        if len(self._power_files) == 1 and (microwatts := _read_number(self._power_files[0])):
            return "hwmon", microwatts / 1e6  # several may measure the same rail
        return None

    def _query_vcgencmd(self, query: str) -> str:
        """Return the output of `vcgencmd QUERY`; "" on failure."""
        if self._vcgencmd_tries[query] > 0:
            self._vcgencmd_tries[query] -= 1
            with suppress(OSError):
                output = read_command_output(
                    [str(self._root / "usr/bin/vcgencmd"), query], self._stop_event
                )
                self._vcgencmd_tries[query] = math.inf
                return output
        return ""


def read_command_output(command: str | Sequence[str], stop_event: threading.Event) -> str:
    """Run a command, and return the first 4 kB of its output, stripped of whitespace.

    Args:
        command: a text for the shell, or a program and its arguments.
        stop_event: setting this event kills the command.

    Raises:
        OSError: if the command cannot be started, fails, takes more than `COMMAND_TIMEOUT_S`, or
            prints more than `MAX_METER_BYTES`.
    """
    process = subprocess.Popen(
        command,
        shell=isinstance(command, str),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        # A process group of its own lets a timeout kill all parts of a shell pipeline.
        start_new_session=True,
    )
    assert process.stdout is not None
    output = BoundedOutput(process.stdout, MAX_METER_BYTES)
    deadline = time.monotonic() + COMMAND_TIMEOUT_S
    while process.poll() is None:
        if output.is_too_long:
            _kill_process_tree(process)
            break
        if stop_event.wait(0.02) or time.monotonic() > deadline:
            _kill_process_tree(process)
            raise OSError(f"it has not ended after {COMMAND_TIMEOUT_S:g} s")
    printed = output.get_content()
    if output.is_too_long:
        raise OSError(f"it printed more than the limit of {MAX_METER_BYTES:,} bytes")
    if process.returncode:
        raise OSError(f"it ended with the code {process.returncode}")
    return printed[:4096].decode(errors="replace").strip()


def _kill_process_tree(process: subprocess.Popen[bytes]) -> None:
    """Kill a process and all processes that it has started."""
    if sys.platform == "win32":
        command = ["taskkill", "/F", "/T", "/PID", str(process.pid)]
        subprocess.run(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, check=False)
    else:
        os.killpg(process.pid, signal.SIGKILL)
    with suppress(subprocess.TimeoutExpired):  # it may be stuck in a driver
        process.wait(1)


def _glob_readable(folder: Path, pattern: str) -> list[Path]:
    """Return the sorted paths that match a pattern; none if the folder is unreadable."""
    try:
        return sorted(folder.glob(pattern))
    except OSError:
        return []


def _read_number(file: Path) -> float | None:
    """Return the finite number that a file contains; None if there is no such number."""
    with suppress(ValueError):
        return value if math.isfinite(value := float(read_kernel_file(file))) else None
    return None
