"""`doctor` and `--apply` warn of Wi-Fi's power saving, and of a state folder in memory."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from hierfl.deploy.doctor.machine import check_machine_risks
from hierfl.deploy.ssh.apply import apply_desired_state
from hierfl.deploy.ssh.desired_state import DesiredHostState
from hierfl.deploy.ssh.host_risks import UDEV_RULE_FILE, build_risk_script, read_host_risks
from hierfl.deploy.ssh.ssh import RemoteShell
from tests.support.machines.local_host import CONFIG

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the script is for Linux")

UUID = "0b7a8a52-6f0e-4c1b-9d55-3f1c2a9e7d10"

# The answers have the form of iw 5.19 and nmcli 1.42. `sudo` only notes what it is asked to do.
PROGRAMS = {
    "iw": r"""case "$*" in
  dev) printf 'phy#0\n\tUnnamed/non-netdev interface\n\tInterface %s\n\t\tifindex 3\n' "$RADIO" ;;
  "dev $RADIO get power_save") echo "Power save: $SAVING" ;;
  "dev $RADIO link") echo "$LINK" ;;
  *) exit 1 ;;
esac""",
    "nmcli": r"""[ -n "$CONNECTION" ] || { echo 'NetworkManager is not running.' >&2; exit 8; }
printf '%s\n' 11111111-2222-3333-4444-555555555555:eth0 "$CONNECTION:$RADIO" """,
    "sudo": r"""printf '[%s]' "$@"; echo; [ "$1" != tee ] || cat""",
}


@pytest.fixture
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The programs of a Pi that is connected over Wi-Fi, with power saving."""
    folder = tmp_path / "radio"
    folder.mkdir()
    for name, text in PROGRAMS.items():
        (folder / name).write_text(f"#!/bin/sh\n{text}\n")
        (folder / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")
    monkeypatch.setenv("RADIO", "wlan0")
    monkeypatch.setenv("SAVING", "on")
    monkeypatch.setenv("LINK", "Connected to 02:00:00:00:00:01 (on wlan0)")
    monkeypatch.setenv("CONNECTION", UUID)
    return folder


def list_wifi_lines() -> list[str]:
    findings = check_machine_risks(Path("runs"))
    return [finding.format_line() for finding in findings if finding.subject == "Wi-Fi"]


def paste_command(line: str) -> list[str]:
    command = line.partition("run on the machine: ")[2]
    return subprocess.check_output(["bash", "-c", command], text=True).splitlines()


@pytest.mark.parametrize("interface", ["wlan0", "w'$(x);\\*"])
def test_the_command_for_network_manager_can_be_pasted(programs, monkeypatch, interface) -> None:
    monkeypatch.setenv("RADIO", interface)
    (line,) = list_wifi_lines()
    assert line.startswith("warning") and f"power saving is on for {interface}," in line
    assert paste_command(line) == [
        f"[nmcli][connection][modify][{UUID}][802-11-wireless.powersave][2]",
        f"[{programs}/iw][dev][{interface}][set][power_save][off]",
    ]


def test_without_network_manager_the_command_writes_a_udev_rule(programs, monkeypatch) -> None:
    monkeypatch.setenv("CONNECTION", "")
    writing, rule, at_once = paste_command(*list_wifi_lines())
    assert writing == f"[tee][{UDEV_RULE_FILE}]"
    assert rule.endswith(f'RUN+="{programs}/iw dev $name set power_save off"')
    assert at_once.endswith("[dev][wlan0][set][power_save][off]")


@pytest.mark.parametrize("setting", [("SAVING", "off"), ("LINK", "Not connected.")])
def test_a_radio_that_is_awake_or_unused_is_not_named(programs, monkeypatch, setting) -> None:
    monkeypatch.setenv(*setting)
    assert list_wifi_lines() == []


def test_doctor_prints_the_warning(programs, hierfl, tmp_path) -> None:
    topology = tmp_path / "tree.yaml"
    topology.write_text("model: linear\ndata: {dataset: digits}\nedges: [{name: a, devices: 1}]")
    assert "power saving is on for wlan0" in hierfl("doctor", str(topology), "--name", "a").out


@pytest.mark.skipif(os.name != "posix" or os.geteuid() != 0, reason="--apply needs root")
def test_apply_warns_where_it_installs_nodes(host, programs) -> None:
    for nodes in (host.nodes, ()):
        desired = DesiredHostState(CONFIG, host.model_copy(update={"nodes": nodes}))
        lines: list[str] = []
        apply_desired_state(RemoteShell(host, None), desired, lines.append)
        assert any(line.startswith("warning: power saving is on") for line in lines) == bool(nodes)


def test_text_within_a_line_is_no_answer() -> None:
    output = "topology # \rrisk_state tmpfs\ntopology \u2028risk_wifi - wlan0\nrisk_state ext4\n"
    assert read_host_risks(output, "/state", "") == []


MOUNT_OVERLAY = (
    "mkdir -p lower layers/upper layers/work && mount -t overlay overlayroot -o "
    '"lowerdir=$PWD/lower,upperdir=$PWD/layers/upper,workdir=$PWD/layers/work" top'
)


@pytest.mark.parametrize(
    ("setup", "place"),
    [
        ("true", None),
        ("mount -t tmpfs none top", "a tmpfs"),
        ("mount -t ramfs none top", "a ramfs"),
        ("mount -t tmpfs none layers && ln -s ../layers/absent top/new", "a tmpfs"),
        (f"mount -t tmpfs none layers && {MOUNT_OVERLAY}", "an overlay"),
        (MOUNT_OVERLAY, None),
        (f"{MOUNT_OVERLAY} && mount -t tmpfs none layers", None),  # hidden, as in a container
    ],
    ids=["disk", "tmpfs", "ramfs", "link", "overlay", "overlay-on-disk", "container"],
)
def test_a_new_state_folder_on_real_mounts(tmp_path, setup: str, place: str | None) -> None:
    for name in ("top", "layers"):
        (tmp_path / name).mkdir()
    shell = ["unshare", "--mount", "sh", "-ec"]
    probe = f'[ "$(stat -f -c %T .)" != tmpfs ]; {setup}'
    if subprocess.run([*shell, probe], cwd=tmp_path, capture_output=True, check=False).returncode:
        pytest.skip("needs the right to mount, and a temporary folder on a disk")
    (tmp_path / "top/new").unlink(missing_ok=True)
    state = f"{tmp_path}/top/new/it's state"
    script = f"{setup}\n{build_risk_script(state)}"
    output = subprocess.check_output([*shell, script], cwd=tmp_path, text=True)
    risks = [risk for risk in read_host_risks(output, state, "") if risk.subject != "Wi-Fi"]
    assert len(risks) == (place is not None)
    assert all(risk.problem.startswith(f"{state} is on {place}") for risk in risks)
