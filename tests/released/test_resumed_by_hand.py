"""A run of a release whose nodes are started by hand after an upgrade ends like a launched one."""

from __future__ import annotations

import json
import re
import shutil
import time
from pathlib import Path

import pytest
import yaml

from hierfl.migrate.key_names import rename_former_keys
from hierfl.process.manager import ProcessManager, ProcessSpec
from hierfl.process.ports import PortReservations

RUNS = [
    run
    for run in sorted(Path(__file__).parent.glob("*/*/interrupted"))
    if yaml.safe_load((run / "config.yaml").read_bytes()).get("format", 1) < 4
]
"""The interrupted runs whose nodes need options, since they split or scale data in another way."""

LIMIT_S = 300

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(3 * LIMIT_S)]


def copy_run(stored: Path, ports: PortReservations) -> dict[str, str]:
    """Copy a run twice, write the topology that its user had, and return its nodes' roles."""
    shutil.copytree(stored.parent, ".", dirs_exist_ok=True)
    file = Path("interrupted/config.yaml")
    text = file.read_text()
    if folder := yaml.safe_load(text)["folder"]:
        file.write_text(text.replace(folder, str(Path.cwd())))
    shutil.copytree("interrupted", "launched")
    tree = yaml.safe_load(file.read_text())
    rename_former_keys(tree)  # as the errors for unknown keys tell the user to
    for key in ("format", "release", "runtime"):  # by these, a stored configuration is recognized
        tree.pop(key, None)
    for node in (tree["cloud"], *tree["edges"]):
        node["address"] = ports.reserve_port("address", "127.0.0.1:0")
    Path("tree.yaml").write_text(yaml.safe_dump(tree))
    roles = {edge["name"]: "edge" for edge in tree["edges"]}
    return roles | {name: "device" for edge in tree["edges"] for name in edge["devices"]}


@pytest.mark.parametrize("stored", RUNS, ids=lambda run: run.parts[-3])
def test_nodes_are_refused_until_they_have_the_options_in_the_message(
    stored: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with PortReservations() as ports, ProcessManager() as processes:
        roles = copy_run(stored, ports)
        commands = {}

        def start(name: str, command: str) -> None:
            arguments = ["-m", "hierfl", *command.split()]
            process = processes.start(ProcessSpec("node", name, arguments, Path(f"{name}.log")))
            commands[id(process)] = name, command

        start("launcher", "run --resume --out launched")
        start("cloud", "cloud tree.yaml --out interrupted")
        for name, role in roles.items():
            start(name, f"{role} tree.yaml --name {name} --state interrupted/checkpoints")
        refused = []
        while processes.running:
            process = processes.wait_for_next_exit(time.monotonic() + LIMIT_S)
            name, command = commands[id(process)]
            if process.exit_code:
                log = Path(f"{name}.log").read_text()
                assert f"refused {name}: " in log and name not in refused, log
                refused.append(name)
                start(name, " ".join([command, *re.findall(r"--set \S+", log)]))
    assert {name for name, role in roles.items() if role == "device"} <= {*refused}
    by_hand, launched = (
        json.loads(Path(folder, "summary.json").read_text())
        for folder in ("interrupted", "launched")
    )
    assert by_hand["model_sha256"] == launched["model_sha256"]
    assert "held-out samples were" not in "".join(map(Path.read_text, Path().glob("*.log")))
