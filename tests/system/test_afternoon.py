"""The researcher's afternoon of deploy.md, as typed, on three machines with sshd and systemd."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import signal
from pathlib import Path

import pytest

from tests.manual.pages import blocks, commands
from tests.support.machines.lab_package import ROOT, build_wheel, pin_installed_torch
from tests.support.machines.machines import PORT, Lab, Machine, why_not

pytestmark = [
    pytest.mark.system,
    pytest.mark.slow,
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
    pytest.mark.skipif(shutil.which("sudo") is None, reason="there is no sudo"),
]

PAGE = (ROOT / "docs/deploy.md").read_text()
AFTERNOON = PAGE[PAGE.index("## A researcher's afternoon") : PAGE.index("## A Slurm cluster")]
ADDRESSES = {"hub": "192.0.2.1", "kitchen-pi": "192.0.2.2", "shelf-pi": "shelf.example.org"}
PASSWORD = "raspberry pie"
ANSWERS = {r"Password for sudo.*: ": PASSWORD, r"Delete all .*\[y/N\] ": "y"}
OWNERS_FILES = """
mkdir -p /var/lib/hierfl/work/thesis /etc/hierfl/code /home/pi/data
for file in /var/lib/hierfl/work/thesis/1.tex /etc/hierfl/code/mine.py /home/pi/data/rows.csv; do
  echo mine > $file
done
chown -R pi:pi /var/lib/hierfl /etc/hierfl /home/pi/data
chmod 775 /var/lib/hierfl /etc/hierfl
"""


def write_project(lab: Lab, folder: Path) -> None:
    """Write the page's files, with the lab's addresses in the place of the examples."""
    for block in blocks(PAGE):
        if block.file:
            text = block.text.replace("model: mlp", "model: net:build")
            for name, example in ADDRESSES.items():
                text = text.replace(example, lab.machines[name].address)
            (folder / block.file).write_text(text)
    hosts = folder / "hosts.yaml"
    hosts.write_text(f"ssh_config: {lab.ssh_config}\n{hosts.read_text()}")
    with lab.ssh_config.open("a") as config:
        config.write(f"  Port {PORT}\n  IdentityFile {lab.key}\n  RemoteCommand tmux attach\n")


def list_paths(machine: Machine) -> set[str]:
    """Return the paths in the folders that hierfl uses, each with its owner and mode."""
    folders = ("/etc/hierfl", "/etc/systemd/system", "/home", "/opt", "/var/lib/hierfl")
    listing = machine.run("find", *folders, "-xdev", "-printf", r"%p %u:%g %m\n").stdout
    return {*listing.splitlines()}


def follow_log_until(lab: Lab, arguments: list[str], folder: Path, pattern: str) -> None:
    """Read the command's lines until one matches, and press Ctrl-C."""
    with lab.start_hierfl(*arguments, cwd=folder) as process:
        assert any(re.search(pattern, line) for line in process.stdout)
        process.send_signal(signal.SIGINT)
        assert process.wait() == 130


@pytest.mark.timeout(2400)
def test_from_an_own_model_to_labelled_curves(tmp_path: Path) -> None:
    lines = [commands(PAGE)[0], *commands(AFTERNOON)]
    assert len(lines) <= 10
    folder = tmp_path / "my study"
    folder.mkdir()
    package = [f"--wheel={build_wheel(tmp_path)}", f"--constraints={pin_installed_torch(tmp_path)}"]
    with Lab(tmp_path, [*ADDRESSES]) as lab:
        hub, kitchen, shelf = lab.machines.values()
        for machine in lab.machines.values():
            machine.add_user("pi", "" if machine is hub else PASSWORD)
        kitchen.run("sh", "-c", OWNERS_FILES).check_returncode()
        before = {machine: list_paths(machine) for machine in lab.machines.values()}
        write_project(lab, folder)

        def type_next(start: str) -> str:
            line = lines.pop(0)
            assert line.startswith(start)
            # These machines have no other PyTorch than this machine's.
            words = [*shlex.split(line)[1:], *(package if "--apply" in line else ())]
            code, shown = lab.type_hierfl(*words, cwd=folder, answers=ANSWERS)
            print(f"$ {line}\n{shown}", flush=True)
            assert code == 0 and shown.count("Password") <= 1
            return shown

        type_next("hierfl certs")
        assert "How good is the model?" in type_next("hierfl deploy train")
        assert "algorithm.lr\n" in type_next("hierfl deploy tree.yaml")
        second = re.search(r"--out (\S+)", hub.show("hierfl-cloud", "ExecStart"))[1]
        hub.wait("test", "-e", f"{second}/latest.safetensors")
        shelf.run("systemctl", "kill", "--signal", "STOP", "hierfl-device@pi-2")
        follow_log_until(lab, shlex.split(lines.pop(0))[1:], folder, r"^hub +cloud: .*accuracy")
        hub.wait("sh", "-c", "! ps -e -o comm | grep -qx journalctl")
        assert f"The last run stays in {second}.earlier-1" in type_next("hierfl deploy train")

        net = folder / "net.py"
        net.write_text(net.read_text().replace("16", "64"))
        assert "after a change of net.py\n" in type_next("hierfl deploy train")
        fetched = type_next("hierfl deploy fetch")
        type_next("hierfl report")
        report = (folder / "results/report.html").read_text()
        for label in ("algorithm.lr=0.01", "same settings and code", "net.py changed"):
            assert label in fetched and label in report
        summaries = sorted(folder.glob("results/*/summary.json"))
        assert [file.parent.name for file in summaries] == ["1", "3", "4"]
        assert (folder / "results/2/latest.safetensors").exists()
        # The last run has trained the edited network at the other rate, and with no other code.
        in_memory = ["run", "tree.yaml", "--set=runtime=memory", "--set=algorithm.lr=0.01"]
        lab.hierfl(*in_memory, "--out", "memory", cwd=folder).check_returncode()
        last, expected = (
            file.read_text() for file in (summaries[-1], folder / "memory/summary.json")
        )
        assert json.loads(last)["model_sha256"] == json.loads(expected)["model_sha256"]

        assert "the runs stay" in type_next("hierfl deploy remove")
        assert not lines
        lines.append("hierfl deploy remove tree.yaml --purge")
        assert "work/thesis" in type_next("hierfl deploy remove")
        for machine in lab.machines.values():
            after = list_paths(machine)
            assert after >= before[machine]
            downloads = re.compile(r"/var/lib/hierfl( |/\.cache|/data)")
            assert all(map(downloads.match, after - before[machine]))
