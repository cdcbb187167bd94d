"""The last step of the tutorial on sensors, as typed, on three machines with sshd and systemd."""

from __future__ import annotations

import json
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.manual.pages import commands
from tests.support.machines.lab_package import ROOT, build_wheel, pin_installed_torch
from tests.support.machines.machines import PORT, Lab, Machine, why_not

pytestmark = [
    pytest.mark.system,
    pytest.mark.slow,
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
    pytest.mark.skipif(shutil.which("sudo") is None, reason="there is no sudo"),
]

NAMES = ["pump-1", "pump-2", "pump-3"]
PASSWORD = "raspberry pie"
ANSWERS = {r"Password for sudo.*: ": PASSWORD, r"Delete all .*\[y/N\] ": "y"}
STATE = "var/lib/hierfl"


class Owner:
    """Types the tutorial's commands in their order, on a terminal."""

    def __init__(self, lab: Lab, folder: Path) -> None:
        page = (ROOT / "docs/tutorial-sensors.md").read_text()
        self.lines = commands(page[page.index("## 5.") :])
        self._lab = lab
        self._folder = folder
        self._package = [f"--wheel={build_wheel(folder)}"]
        self._package += [f"--constraints={pin_installed_torch(folder)}"]

    def type_next(self, start: str) -> str:
        """Type the next command, which begins with `start` and must succeed; return its output."""
        line = self.lines.pop(0)
        assert line.startswith(start)
        # These machines have no Avahi, and no other PyTorch than this machine's.
        words = shlex.split(line.replace("pump-1.local", self._lab.machines["pump-1"].address))
        return self.type(*words[1:], *(self._package if "--apply" in words else ()))

    def type(self, *arguments: str) -> str:
        code, shown = self._lab.type_hierfl(*arguments, cwd=self._folder, answers=ANSWERS)
        print("$ hierfl", *arguments, f"\n{shown}", flush=True)
        assert code == 0 and shown.count("Password") <= 1 and PASSWORD not in shown
        return shown


def prepare_card(machine: Machine, folder: Path) -> None:
    machine.add_user("pi", PASSWORD)
    shutil.copytree(folder / "data" / machine.name, machine.root / "home/pi/data")


def read_common_model(machine: Machine) -> dict:
    folder = machine.root / STATE / f"nodes/{machine.name}.model"
    files = (folder / "common.model/model.json", folder / "model.json")
    return json.loads(next(filter(Path.exists, files)).read_text())


def kill_device_twice(pi: Machine) -> None:
    for restarts in ("1", "2"):
        pi.run("systemctl", "kill", "--signal", "KILL", "hierfl-device@pump-2")
        state = "systemctl show --value -p NRestarts -p SubState hierfl-device@pump-2"
        pi.wait("sh", "-c", f'[ "$({state} | xargs)" = "{restarts} running" ]')


@pytest.mark.timeout(2400)
def test_from_the_installation_to_the_removal(tmp_path: Path) -> None:
    make_data = [sys.executable, ROOT / "examples/faults/make_data.py"]
    subprocess.run(make_data, cwd=tmp_path, check=True)
    shutil.rmtree(tmp_path / "data/pump-4")
    with Lab(tmp_path, NAMES) as lab:
        config = lab.ssh_config.read_text()
        for name, machine in lab.machines.items():
            prepare_card(machine, tmp_path)
            config += f"Host {name}.local\n  HostName {machine.address}\n  Port {PORT}\n"
            config += f"  IdentityFile {lab.key}\n"
        lab.ssh_config.write_text(config)
        owner = Owner(lab, tmp_path)
        assert len(owner.lines) <= 12
        pi = lab.machines["pump-2"]

        owner.type_next("hierfl init")
        hosts = tmp_path / "site/hosts.yaml"
        hosts.write_text(f"ssh_config: {lab.ssh_config}\n{hosts.read_text()}")
        owner.type_next("hierfl certs")
        owner.type_next("hierfl deploy site")
        assert "How good is the model?" in owner.type_next("hierfl deploy train")
        status = owner.type_next("hierfl deploy status")
        assert "site is well." in status and status.count("active (running)") == 5
        assert "results has 1 run" in owner.type_next("hierfl deploy fetch")
        rows = (tmp_path / "check.csv").read_text().count("\n")
        assert (
            lab.hierfl("predict", "results", "check.csv", cwd=tmp_path).stdout.count("\n") == rows
        )
        owner.type("report", "results")
        owner.type("evaluate", "results", "--name", "pump-2", "--data", "check.csv")
        predicted = pi.run(*shlex.split(owner.lines.pop(0).removesuffix(" --follow")))
        readings = (tmp_path / "data/pump-2/readings.csv").read_text()
        assert predicted.stdout.count("\n") == readings.count("\n"), predicted

        # Another night passes, of which the owner has no backup.
        assert "run 2: " in owner.type("deploy", "train", "site/topology.yaml")
        last_model = read_common_model(pi)["model_sha256"]
        lab.machines["pump-1"].end()
        assert "pump-2.model is a node's model" in owner.type_next("hierfl deploy fetch")
        assert owner.lines.pop(0) == "ssh-keygen -R pump-1.local"  # `replace_disk` does that
        hub = lab.replace_disk("pump-1")
        prepare_card(hub, tmp_path)
        owner.type_next("hierfl deploy site")
        assert "does not descend" not in owner.type_next("hierfl deploy train")
        descent = json.loads((hub.root / STATE / "runs/site/1/model.json").read_text())["descent"]
        assert last_model[:8] in descent["ancestors"]
        assert not [*(pi.root / STATE).glob("nodes/*.kept-*")]

        kill_device_twice(pi)
        status = owner.type("deploy", "status", "site/topology.yaml")
        assert "keeps failing, after 2 restarts: killed by SIGKILL" in status

        owner.type_next("hierfl deploy remove")
        assert not owner.lines
        owner.type("deploy", "remove", "site/topology.yaml", "--purge")
        for machine in lab.machines.values():
            left = [*machine.root.glob("etc/systemd/system/**/hierfl*")]
            left += filter(
                Path.exists, (machine.root / n for n in ("opt/hierfl", "etc/hierfl", STATE))
            )
            assert not left and (machine.root / "home/pi/data/readings.csv").exists()
            assert "hierfl" not in machine.run("ps", "-e", "-o", "args").stdout
