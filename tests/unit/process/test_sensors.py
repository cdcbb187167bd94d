"""Sensors are read from files as Linux has them; what a machine lacks is left out."""

from __future__ import annotations

import sys
import threading
from collections.abc import Mapping
from pathlib import Path
from types import SimpleNamespace

import pytest

from hierfl.process import sensors
from hierfl.process.sensors import MachineSensors, read_command_output

posix = pytest.mark.skipif(sys.platform == "win32", reason="scripts of sh")
RAPL, HWMON = "sys/class/powercap/intel-rapl", "sys/class/hwmon/hwmon"
SENSOR_KEYS = {"celsius", "throttled", "crowded", "watts", "source"}


def write(root: Path, files: Mapping[str, object]) -> None:
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{content}\n")


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """The sensors' clocks, on a machine with 4 cores; `own` is the processor time."""
    clock = SimpleNamespace(now=0.0, own=0.0, machine=None)
    clock.monotonic, clock.process_time = lambda: clock.now, lambda: clock.own
    monkeypatch.setattr(sensors, "time", clock)
    monkeypatch.setattr(sensors, "count_usable_cores", lambda: 4)
    monkeypatch.setattr(sensors, "read_machine_cpu_times", lambda: clock.machine)
    return clock


def test_cpu_and_memory_need_no_sensor_files(tmp_path: Path, clock: SimpleNamespace) -> None:
    machine = MachineSensors(tmp_path)
    clock.now, clock.own = 2.0, 1.0
    metric_values, cores = machine.read_metrics()
    assert SENSOR_KEYS.isdisjoint(metric_values)
    assert (metric_values["cpu"], cores) == (0.125, 0.5) and metric_values["memory"] > 10**6


def test_rapl_counts_packages_once_across_an_overflow_and_only_the_own_part(
    tmp_path: Path, clock: SimpleNamespace
) -> None:
    zones = {":0": "package-0", ":0:0": "core", ":1": "psys", "-mmio:0": "package-0"}
    for zone, name in zones.items():
        files = {"name": name, "energy_uj": 990_000_000, "max_energy_range_uj": 10**9}
        write(tmp_path / f"{RAPL}{zone}", files)
    clock.machine = (0.0, 0.0)
    machine = MachineSensors(tmp_path)
    write(tmp_path, {f"{RAPL}{zone}/energy_uj": 70_000_000 for zone in zones})
    clock.machine = (8.0, 0.0)
    clock.now, clock.own = 2.0, 2.0
    metric_values = machine.read_metrics()[0]
    assert (metric_values["source"], metric_values["watts"], metric_values["crowded"]) == (
        "rapl",
        10.0,
        True,
    )


def test_unreadable_or_ambiguous_sensors_are_left_out(tmp_path: Path) -> None:
    write(tmp_path, {f"{RAPL}:0/name": "package-0", f"{RAPL}:0/energy_uj/no file": ""})
    write(tmp_path / f"{HWMON}0", {"name": "coretemp", "temp1_input": "nan"})
    write(tmp_path / f"{HWMON}1", {"name": "amdgpu", "power1_input": 9 * 10**7})
    write(tmp_path / f"{HWMON}2", {"name": "nvme", "temp1_input": 70_000})
    assert SENSOR_KEYS.isdisjoint(MachineSensors(tmp_path).read_metrics()[0])
    write(tmp_path / f"{HWMON}3", {"name": "ina226", "power1_input": 4_500_000})
    assert MachineSensors(tmp_path).read_metrics()[0]["watts"] == 4.5
    write(tmp_path / f"{HWMON}4", {"name": "ina226", "power1_input": 1_500_000})
    assert "watts" not in MachineSensors(tmp_path).read_metrics()[0]


@posix
@pytest.mark.parametrize(
    ("bits", "why"), [("0x0", ""), ("0xe0000", ""), ("0x50005", "voltage"), ("0xe0008", "heat")]
)
def test_the_sensors_of_a_raspberry_pi_are_read(tmp_path: Path, bits: str, why: str) -> None:
    script = f"""#!/bin/sh
[ $1 = get_throttled ] && echo throttled={bits} && exit
echo " 3V3_SYS_A current(1)=0.25000000A
  VDD_CORE_A current(7)=2.00000000A
   3V3_SYS_V volt(9)=3.00000000V
  VDD_CORE_V volt(15)=0.75000000V
     EXT5V_V volt(24)=5.10000000V"
"""
    write(tmp_path, {"usr/bin/vcgencmd": script})
    (tmp_path / "usr/bin/vcgencmd").chmod(0o755)
    write(tmp_path / "sys/class/thermal/thermal_zone0", {"type": "cpu-thermal", "temp": 82_500})
    metric_values = MachineSensors(tmp_path).read_metrics()[0]
    assert (metric_values["celsius"], metric_values["throttled"]) == (82.5, why)
    assert (metric_values["source"], metric_values["watts"]) == ("pmic", 2.25)


@posix
def test_a_pis_power_sensor_is_read_again_after_failures(tmp_path: Path) -> None:
    rails = "echo 'CORE_A current(7)=2.0A CORE_V volt(15)=0.75V'"
    write(tmp_path, {"usr/bin/vcgencmd": ""})
    (tmp_path / "usr/bin/vcgencmd").chmod(0o755)
    machine = MachineSensors(tmp_path)
    for command in ("false", rails, *["false"] * 4, rails):
        write(tmp_path, {"usr/bin/vcgencmd": f"#!/bin/sh\n{command}"})
        assert machine.read_metrics()[0].get("watts") == (1.5 if command == rails else None)


@pytest.mark.parametrize(
    ("group", "folder", "limit"),
    [
        ("0::/", "", {"cpu.max": "50000 100000"}),
        ("3:cpu:/docker/1f", "cpu", {"cpu.cfs_quota_us": 50000, "cpu.cfs_period_us": 100000}),
    ],
)
def test_a_container_has_its_own_limit(
    tmp_path: Path, clock: SimpleNamespace, group: str, folder: str, limit: Mapping[str, object]
) -> None:
    write(tmp_path / "proc/self", {"cgroup": group})
    write(place := tmp_path / "sys/fs/cgroup" / folder, {**limit, "cpu.stat": "nr_throttled 7"})
    machine = MachineSensors(tmp_path)
    write(place, {"cpu.stat": "nr_throttled 9"})
    clock.now, clock.own = 2.0, 0.75
    assert machine.read_metrics()[0].items() >= {"cpu": 0.75, "throttled": "quota"}.items()
    assert machine.read_metrics()[0]["throttled"] == ""


@posix
def test_a_command_does_not_hold_up_the_end() -> None:
    over = threading.Event()
    over.set()
    with pytest.raises(OSError, match="has not ended"):
        read_command_output("sleep 1000 | cat", over)


@pytest.mark.parametrize(("alarm", "why"), [(0, ""), (1, "voltage")])
def test_a_weak_power_supply_is_seen_without_vcgencmd(tmp_path: Path, alarm: int, why: str) -> None:
    write(tmp_path / "sys/class/hwmon/hwmon2", {"name": "rpi_volt", "in0_lcrit_alarm": alarm})
    assert MachineSensors(tmp_path).read_metrics()[0]["throttled"] == why
