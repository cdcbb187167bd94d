"""Checks this machine for Wi-Fi's power saving, and for a state folder that a reboot empties."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Collection, Iterator
from pathlib import Path

from hierfl.config import Config
from hierfl.deploy.doctor.finding import DoctorFinding, make_warning
from hierfl.deploy.ssh.host_risks import build_risk_script, read_host_risks

SCRIPT_TIMEOUT_S = 30.0


def locate_state_folder(config: Config, roles: Collection[str]) -> Path:
    """Return where nodes of these roles write by default, if they start in the current folder."""
    return Path("runs") if "cloud" in roles else Path(".hierfl") / config.name


def check_machine_risks(state_folder: Path) -> Iterator[DoctorFinding]:
    """Yield the warnings that `hierfl deploy --apply` would give for this machine, on Linux."""
    if sys.platform != "linux":
        return
    folder = str(state_folder.absolute())
    command = ["/bin/sh", "-c", build_risk_script(folder)]
    try:
        done = subprocess.run(command, capture_output=True, timeout=SCRIPT_TIMEOUT_S, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        problem = f"were not checked: /bin/sh has ended in {type(error).__name__}."
        yield make_warning("Wi-Fi and state folder", problem, "See `hierfl docs raspberry-pi`.")
        return
    advice = "Start the node in a folder on a disk."
    for risk in read_host_risks(os.fsdecode(done.stdout), folder, advice):
        yield make_warning(risk.subject, risk.problem, risk.remedy)
