"""Own code and data where `hierfl deploy` puts them: the nodes of its units find both."""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from hierfl.config import load_config
from hierfl.deploy.ssh.desired_state import DesiredHostState
from hierfl.deploy.ssh.inventory import HostPaths, InventoryHost
from hierfl.deploy.ssh.units import UNIT_ROLES, render_unit_file
from hierfl.planning.plan import resolve_config
from hierfl.process.ports import PortReservations
from hierfl.shipping.project_files import list_project_files
from tests.support.nodes.harness import ENVIRONMENT, hierfl, summary
from tests.support.waiting.events import LIMIT_S

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.cold_start]


def test_the_units_nodes_find_the_code_and_the_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without ssh and systemd: files are written as they would be, and commands started."""
    made = hierfl("init", "garden", "--edges", "1", "--devices", "2", cwd=tmp_path)
    assert made.returncode == 0, made.stderr
    here = tmp_path / "garden"
    monkeypatch.chdir(here)
    Path("task.py").write_text("import hierfl\n\n\nclass Own(hierfl.Classification):\n    pass\n")
    sets = ["task=task:Own", "algorithm.rounds=2", "algorithm.edge_steps=3"]
    arguments = [part for text in sets for part in ("--set", text)]
    memory = ["--set", "runtime=memory", "--out", "memory"]
    assert hierfl("run", "topology.yaml", *arguments, *memory, cwd=here).returncode == 0

    names = {"cloud": "cloud", "edge-1": "edge", "device-1": "device", "device-2": "device"}
    paths = HostPaths(config=f"{tmp_path}/etc", state=f"{tmp_path}/var", venv=f"{tmp_path}/venv")
    host = InventoryHost(name="all", nodes=tuple(names), paths=paths)
    with PortReservations() as ports, ExitStack() as stack:
        for key in ("cloud.address", "edges.0.address"):
            sets.append(f"{key}={ports.reserve_port('', '127.0.0.1:0')}")
        config = resolve_config(load_config(Path("topology.yaml"), sets))
        for entry in DesiredHostState(
            config, host, list_project_files(config).read_files()
        ).entries:
            file = Path(entry.path)
            if not file.is_relative_to(tmp_path):
                continue
            if entry.content is None:
                file.mkdir(parents=True, exist_ok=True)
            else:
                file.write_bytes(entry.content)
        shutil.move("data", f"{paths.state}/data")
        shutil.move("task.py", "elsewhere.py")
        units = {role: render_unit_file(role, config, host, sys.executable) for role in UNIT_ROLES}
        running = {name: start(units[role], name, stack) for name, role in names.items()}
        for name, process in reversed(running.items()):
            if names[name] != "device":  # parents stay, for those who connect after the end
                process.terminate()
            _, errors = process.communicate(timeout=LIMIT_S)
            assert names[name] != "device" or process.returncode == 0, errors
    (out,) = Path(paths.state, "runs").iterdir()
    assert summary(out)["model_sha256"] == summary(Path("memory"))["model_sha256"]


def start(unit: str, name: str, stack: ExitStack) -> subprocess.Popen[str]:
    """Start what a unit starts, in its folder; it is killed when the stack closes."""
    line, folder = (
        re.findall(rf"^{key}=(.+)$", unit, re.MULTILINE)[0].replace("%i", name)
        for key in ("ExecStart", "WorkingDirectory")
    )
    process = subprocess.Popen(
        shlex.split(line),
        cwd=folder,
        env=ENVIRONMENT,
        text=True,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    stack.enter_context(process)
    stack.callback(process.kill)
    return process
