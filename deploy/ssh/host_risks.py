"""Warns of what a machine does behind its owner's back: it lets Wi-Fi sleep, or forgets files.

`hierfl deploy --apply` runs find_risks.sh over ssh, before the machine has hierfl. `hierfl doctor`
runs the same script on its own machine.
"""

from __future__ import annotations

import re
import shlex
from dataclasses import dataclass

from hierfl.deploy.ssh.scripts import build_script_call

DEFAULT_IW = "/usr/sbin/iw"

UDEV_RULE_FILE = "/etc/udev/rules.d/81-wifi-power-save-off.rules"
"""The rule must follow systemd's 80-net-setup-link.rules, which gives an interface its name."""

NETWORK_MANAGER_DISABLE = "2"
"""The value of `802-11-wireless.powersave` that turns power saving off; 0 changes nothing."""

_UUID_PATTERN = re.compile(r"[0-9a-fA-F-]{36}")
_PLAIN_PATH_PATTERN = re.compile(r"/[\w./-]+", re.ASCII)


@dataclass(frozen=True)
class HostRisk:
    """A setting of a machine that can slow a run down, or lose its results.

    Attributes:
        subject: a short name of the setting.
        problem: a sentence that says what is wrong.
        remedy: what the owner can do. A command comes last, so that it is easy to copy.
    """

    subject: str
    problem: str
    remedy: str


def build_risk_script(state_folder: str) -> str:
    """Return the script for `read_host_risks`; another script may follow it in the same shell."""
    return build_script_call("find_risks.sh", state_folder)


def read_host_risks(output: str, state_folder: str, move_advice: str) -> list[HostRisk]:
    """Return the risks in the output of `build_risk_script`; other lines are ignored.

    Args:
        output: the script's standard output.
        state_folder: the folder that the script was given.
        move_advice: a sentence that says how the owner chooses another state folder.
    """
    risks = []
    iw = DEFAULT_IW
    # Not `splitlines`, which would let a carriage return within a line begin an answer.
    for line in output.split("\n"):
        match line.split(" "):
            case ["risk_state", "tmpfs" | "ramfs" | "overlay" as file_system]:
                risks.append(_describe_volatile_state(state_folder, file_system, move_advice))
            case ["risk_iw", path] if _PLAIN_PATH_PATTERN.fullmatch(path):  # udev has no quoting
                iw = path
            case ["risk_wifi", connection, interface]:
                risks.append(_describe_power_saving(interface, connection, iw))
    return risks


def _describe_volatile_state(folder: str, file_system: str, move_advice: str) -> HostRisk:
    place = f"a {file_system}, in memory"
    remedy = move_advice
    if file_system == "overlay":
        # Another folder would seldom help: overlayroot covers all disks in /etc/fstab.
        place = "an overlay file system that keeps its changes in memory"
        remedy = (
            "Turn the overlay off before you install or train; on a Raspberry Pi, run: "
            "sudo raspi-config nonint disable_overlayfs && sudo reboot"
        )
    problem = f"{folder} is on {place}, so its models and runs will not outlast a reboot."
    return HostRisk("state folder", problem, remedy)


def _describe_power_saving(interface: str, connection: str, iw: str) -> HostRisk:
    """Return the risk with a command that works now and after a reboot, and drops no connection."""
    if _UUID_PATTERN.fullmatch(connection):
        for_good = (
            f"sudo nmcli connection modify {connection} "
            f"802-11-wireless.powersave {NETWORK_MANAGER_DISABLE}"
        )
    else:
        rule = (
            'ACTION=="add", SUBSYSTEM=="net", ENV{DEVTYPE}=="wlan", '
            f'RUN+="{iw} dev $name set power_save off"'
        )
        for_good = f"{shlex.join(['echo', rule])} | sudo tee {UDEV_RULE_FILE}"
    at_once = shlex.join(["sudo", iw, "dev", interface, "set", "power_save", "off"])
    return HostRisk(
        "Wi-Fi",
        f"power saving is on for {interface}, which can delay each round trip over Wi-Fi.",
        f"To turn it off for good, run on the machine: {for_good} && {at_once}",
    )
