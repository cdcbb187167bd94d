"""The process that starts a node for each run."""

from __future__ import annotations

import subprocess
import sys

import psutil
import pytest

pytestmark = [
    pytest.mark.medium,
    pytest.mark.skipif(sys.platform == "win32", reason="no process can be replaced"),
]

PARENT = """
import os, sys, threading
from hierfl.process.restart_loop import enter_restart_loop
ballast = b"x" * 100_000_000
if sys.argv[2] == "True":
    threading.Thread(target=threading.Event().wait, daemon=True).start()
enter_restart_loop([sys.executable, "-uc", sys.argv[1]], dict(os.environ))
"""


@pytest.mark.parametrize("has_thread", [False, True])
@pytest.mark.parametrize(("end", "code"), [("sys.exit(2)", 2), ("os.kill(os.getpid(), 9)", 137)])
def test_the_last_exit_code_is_passed_on(tmp_path, has_thread, end, code):
    child = f"import os, sys\nif os.path.exists('ran'): {end}\nos.mkdir('ran'); sys.exit(75)"
    command = [sys.executable, "-c", PARENT, child, str(has_thread)]
    assert subprocess.run(command, cwd=tmp_path).returncode == code


def test_it_frees_its_memory_and_stops_its_program():
    child = "import sys; print('began'); sys.stdin.read(); print('ended'); sys.exit(75)"
    command = [sys.executable, "-c", PARENT, child, "False"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as parent:
        assert parent.stdout.readline() == "began\n"
        memory = psutil.Process(parent.pid).memory_info().rss
        parent.terminate()
        assert parent.stdout.read() == "ended\n"
    assert parent.returncode == 130
    assert memory < 30_000_000


def test_a_device_and_the_cloud_wait_without_flower():
    code = (
        "import sys, hierfl.clients.pause, hierfl.cloud.between_runs, hierfl.cli.roles\n"
        "hierfl.cli.roles.setup_node_logging()\n"
        "assert not {'flwr', 'torch'} & {*sys.modules}"
    )
    subprocess.run([sys.executable, "-c", code], check=True)
