"""Logins to a machine with the real sshd, sudo and pam_faillock."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.support.machines.machines import PORT, Lab, Machine, why_not

pytestmark = [
    pytest.mark.system,
    pytest.mark.slow,
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
    pytest.mark.skipif(
        not (shutil.which("sudo") and shutil.which("faillock")), reason="needs sudo and faillock"
    ),
]

STATUS = ("deploy", "status", "tree.yaml")
TREE = """
model: mlp
data: {dataset: digits}
cloud: {address: "127.0.0.1:4700"}
edges: [{name: hall, address: "127.0.0.1:4701", devices: [pi-1]}]
"""
ANSWERED = "hierfl-device@pi-1"
"""`status` names this unit only if it has become root on the machine."""

# Without `authsucc`, a success does not clear the failures, so they can be counted afterwards.
FAILLOCK = """
auth requisite pam_faillock.so preauth
auth sufficient pam_unix.so
auth [default=die] pam_faillock.so authfail
account required pam_permit.so
session required pam_permit.so
"""


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    """One machine, whose login `pi` needs the password `right` for sudo."""
    with Lab(tmp_path, ["shelf"]) as lab:
        machine = lab.machines["shelf"]
        machine.add_user("pi", "right")
        (machine.root / "etc/pam.d/sudo").write_text(FAILLOCK)
        (machine.root / "run/faillock").mkdir()
        host = {
            "name": "shelf",
            "ssh": f"pi@{machine.address}",
            "port": PORT,
            "identity": str(lab.key),
            "nodes": ["pi-1"],
        }
        hosts = {"ssh_config": str(lab.ssh_config), "hosts": [host]}
        (tmp_path / "hosts.yaml").write_text(yaml.dump(hosts))
        (tmp_path / "tree.yaml").write_text(TREE)
        yield lab


def count_failures(machine: Machine) -> int:
    """Return the failures that pam_faillock has counted, once no sudo waits for input any more."""
    machine.wait("sh", "-c", "! grep -qx sudo /proc/[0-9]*/comm")
    listing = machine.run("faillock", "--user", "pi")
    listing.check_returncode()
    return sum(line.endswith(" V") for line in listing.stdout.splitlines())


def test_two_mistyped_passwords_count_twice_and_lock_nothing(lab: Lab, tmp_path: Path) -> None:
    machine = lab.machines["shelf"]
    assert "--ask-sudo" in lab.hierfl(*STATUS, cwd=tmp_path).stderr
    assert count_failures(machine) == 0
    for failures in (1, 2):
        answers = {r"Password for sudo.*: ": "rihgt", r".*has refused.*: ": "right"}
        _, shown = lab.type_hierfl(*STATUS, cwd=tmp_path, answers=answers)
        assert "has refused" in shown and ANSWERED in shown, shown
        assert count_failures(machine) == failures


def test_a_configuration_for_interactive_logins_is_no_obstacle(lab: Lab, tmp_path: Path) -> None:
    with lab.ssh_config.open("a") as config:
        config.write("  RequestTTY force\n  RemoteCommand tmux new -A\n")
    _, shown = lab.type_hierfl(*STATUS, cwd=tmp_path, answers={r"Password for sudo.*: ": "right"})
    assert ANSWERED in shown and "cannot be reached" not in shown, shown
