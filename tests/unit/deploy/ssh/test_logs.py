"""`hierfl deploy logs` selects a node, counts lines and follows."""

from __future__ import annotations

import subprocess
import time
from pathlib import Path

from hierfl.deploy.ssh.scripts import build_script_call
from tests.unit.deploy.ssh.shelf import write_program

LOGS = ("deploy", "logs", "tree.yaml")


def test_one_node_and_its_last_lines(shelf, hierfl) -> None:
    write_program(shelf.folder / "bin/journalctl", 'tail -n "$4" "$PI/systemd/$2.log"')
    shelf.set_unit("hub", "hierfl-cloud", "other\n")
    shelf.set_unit("hub", "hierfl-edge@hall", "old\n  a\\n b\nx\rhierfl-cloud.service \x1b[2J")
    done = hierfl(*LOGS, "hall", "--lines", "2")
    assert done.out == "hub   hall:   a\\n b\nhub   hall: x\\rhierfl-cloud.service \\x1b[2J\n"
    assert {*(shelf.folder / "logins").read_text().split()} == {"hub"}
    done = hierfl(*LOGS, "hal")
    assert done.code == 2 and "The nodes are cloud, hall, pi-1, pi-2" in done.err


def test_no_follower_stays_on_a_machine_when_nobody_reads(shelf, tmp_path) -> None:
    follower = f'echo $$ >> {tmp_path}/pids; echo "$*"; exec sleep 3600'
    write_program(shelf.folder / "bin/journalctl", follower)
    script = build_script_call("print_logs.sh", 3, "yes", "a.service", "b.service")
    with subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE, text=True) as shell:
        lines = filter(str.strip, shell.stdout)
        assert sorted([next(lines), next(lines)]) == [
            f"{name} --unit {name} --lines 3 --no-pager --output cat --follow --merge --boot=all\n"
            for name in ("a.service", "b.service")
        ]
    for pid in (tmp_path / "pids").read_text().split():
        while is_alive(pid):
            time.sleep(0.01)


def is_alive(pid: str) -> bool:
    try:
        return ") Z " not in Path("/proc", pid, "stat").read_text()
    except OSError:
        return False
