"""Three deployed machines as folders, with stand-ins for ssh and systemd, and runs on the hub."""

from __future__ import annotations

import getpass
import hashlib
import json
import os
import sys
import time
from pathlib import Path

import pytest
import yaml

from hierfl.cli.run_context import load_resolved_config
from hierfl.deploy.ssh import journal, units
from hierfl.deploy.ssh.deployment import Deployment
from hierfl.deploy.ssh.federation_state import compute_desired_states
from hierfl.deploy.ssh.host_code import HostCode
from hierfl.deploy.ssh.inventory import read_inventory
from hierfl.records.summary import Summary

TREE = """
name: site
model: mlp
data: {dataset: digits}
cloud: {address: "192.0.2.1:4700"}
security: {insecure: true}
edges: [{name: hall, address: "192.0.2.1:4701", devices: [pi-1, pi-2]}]
"""
UNITS = {
    "hub": ["hierfl-cloud", "hierfl-edge@hall"],
    "pi-1": ["hierfl-device@pi-1"],
    "pi-2": ["hierfl-device@pi-2"],
}
PROGRAMS = {
    "ssh": """
for word; do name=$last; last=$word; done
export PI=$SHELF/$name
echo "$name" >> "$SHELF/logins"
if [ -e "$PI/off" ]; then echo "ssh: connect to host $name: Connection timed out" >&2; exit 255; fi
PATH=$PI/bin:$PATH exec sh -c "$last" 7< "$PI/units"
""",
    "systemctl": """
for unit; do :; done
case "$*" in
  *--value*) sed -n "s/^${3#*=}=//p" "$PI/systemd/$unit" ;;
  show*) cat "$PI/systemd/$unit" ;;
  is-enabled*) echo enabled ;;
  *) echo "$*" >> "$PI/systemctl.log" ;;
esac
""",
    "journalctl": 'cat "$PI/systemd/$2.log"',
    "id": "echo 0",
    # The path may lead to pyenv's command, which takes ten times as long to start.
    "python3": f'exec "{sys.executable}" "$@"',
}
SUDO = """
case "$1" in
-n) echo "sudo: a password is required" >&2; exit 1 ;;
-S) shift 3; read -r given; [ "$given" != "$(cat "$PI/password")" ] || exec "$@" ;;
esac
echo "sudo: Falsches Passwort" >&2; exit 1
"""


def write_program(file: Path, text: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(f"#!/bin/sh\n{text}\n")
    file.chmod(0o755)


def write_file(file: Path, content: object) -> Path:
    """Write a text, or else JSON, in one step."""
    file.parent.mkdir(parents=True, exist_ok=True)
    partial = file.with_name(".writing")
    partial.write_text(content if isinstance(content, str) else json.dumps(content, indent=2))
    return partial.replace(file)


def write_unpacked_file(file: Path, content: bytes) -> None:
    """Write a file with the time that the archives of `--apply` give it."""
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(content)
    os.utime(file, (0, 0))


def describe_model(name: str, *ancestors: str) -> dict:
    """Return the model.json of a repeated run; the names become ids of eight letters."""
    descent = {
        "ancestors": [ancestor.ljust(8, "0") for ancestor in ancestors],
        "runs": len(ancestors) + 1,
        "began_at": 1e9 + sum(name.encode()),
    }
    return {"model_sha256": name.ljust(64, "0"), "repeated": True, "descent": descent}


class Shelf:
    """The machines `hub`, `pi-1` and `pi-2`; the current folder gets tree.yaml and hosts.yaml."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder = folder / "shelf"
        self.runs = self.folder / "hub/state/runs/site"
        for name, text in PROGRAMS.items():
            write_program(self.folder / "bin" / name, text)
        monkeypatch.setenv("PATH", f"{self.folder / 'bin'}:{os.environ['PATH']}")
        monkeypatch.setenv("SHELF", str(self.folder))
        # The stand-in for ssh opens each machine's own folder as this descriptor.
        monkeypatch.setattr(units, "SYSTEMD_UNIT_FOLDER", "/dev/fd/7")
        monkeypatch.setattr(journal, "SETTINGS_FILE", str(self.folder / "journald.conf"))
        monkeypatch.chdir(folder)
        Path("tree.yaml").write_text(TREE + "repeat: {at: '03:00'}\n")
        self.hosts = []
        for name, names in UNITS.items():
            self.add_host(name, *names)
        self.install_topology()
        self.cloud_unit = write_file(
            self.folder / "hub/units/hierfl-cloud.service",
            f"ExecStart=python -m hierfl cloud --out {self.runs} --stay\n",
        )

    def add_host(self, name: str, *unit_names: str) -> None:
        root = self.folder / name
        nodes = [unit.removeprefix("hierfl-").rpartition("@")[2] for unit in unit_names]
        paths = {key: str(root / key) for key in ("venv", "config", "state")}
        self.hosts.append({"name": name, "nodes": nodes, "user": getpass.getuser(), "paths": paths})
        self.write_hosts()
        (root / "units").mkdir(parents=True)
        for unit in unit_names:
            write_file(root / "config/started" / unit, "fingerprint")
            self.set_unit(name, unit)

    def write_hosts(self) -> None:
        Path("hosts.yaml").write_text(yaml.dump({"hosts": self.hosts, "reconnect_timeout": 0.1}))

    def run_once_only(self) -> None:
        """Take `repeat` out of the topology."""
        Path("tree.yaml").write_text(TREE)
        self.install_topology()

    def install_topology(self) -> None:
        """Give each machine the present topology, but no record."""
        config = load_resolved_config(Path("tree.yaml"), [])
        deployment = Deployment(config, read_inventory(Path("hosts.yaml"), config))
        code = HostCode(config, deployment.inventory, [])
        for desired in compute_desired_states(deployment, code).values():
            for entry in desired.entries:
                if entry.content is not None and entry.path.startswith(desired.host.paths.config):
                    write_unpacked_file(Path(entry.path), entry.content)

    def set_release(self, host: str, release: str) -> None:
        """Let a machine's topology say that another release has installed it."""
        file = self.folder / host / "config/topology.yaml"
        tree = yaml.safe_load(file.read_text()) | {"release": release}
        write_unpacked_file(file, yaml.safe_dump(tree).encode())

    def set_unit(self, host: str, unit: str, log: str = "", **properties: object) -> None:
        usual = {"ActiveState": "active", "SubState": "running", "Result": "success"}
        lines = [f"{key}={value}\n" for key, value in (usual | properties).items()]
        write_file(self.folder / host / f"systemd/{unit}.service.log", log)
        write_file(self.folder / host / f"systemd/{unit}.service", "".join(lines))

    def switch_off(self, host: str) -> None:
        (self.folder / host / "off").touch()

    def require_password(self, host: str, password: str) -> None:
        write_program(self.folder / host / "bin/id", "echo 1000")
        write_program(self.folder / host / "bin/sudo", SUDO)
        write_file(self.folder / host / "password", password)

    def read_systemctl_calls(self, host: str) -> list[str]:
        log = self.folder / host / "systemctl.log"
        return log.read_text().splitlines() if log.exists() else []

    def write_status(self, run: object, round_: int, name: str = "status.json", **more) -> None:
        """Write a status of 40 rounds; `absent` has the reason of each missing device."""
        absent = more.pop("absent", {})
        since = more.pop("since", 5.0)
        devices = [
            {
                "name": device,
                "state": "missing" if device in absent else "attached",
                "since": since,
                "why": absent.get(device, ""),
            }
            for device in ("pi-1", "pi-2")
        ]
        edge = {"name": "hall", "state": "attached", "since": 1.0, "why": "", "devices": devices}
        status = {"name": "site", "training": round_ > 0, "round": round_, "rounds": 40}
        status |= {"figures": "accuracy 50.00%", "written": time.time(), "edges": [edge], **more}
        write_file(self.runs / str(run) / name, status)

    def write_pause(self, run: int, **more) -> None:
        awaited = [f"run {run + 1}, which begins at 03:00:00"]
        fields = {"awaited": awaited} | more
        self.write_status(run, 0, "pause.json", **fields)

    def begin_run(self, run: object, round_: int = 0) -> Path:
        """Write the first files of a run; "." is a single run."""
        folder = self.runs / str(run)
        if not (folder / "config.yaml").exists():
            # Two runs of a test can begin within one tick of the file system's clock.
            began = time.time_ns()
            config = write_file(folder / "config.yaml", f"{TREE}folder: {self.folder}/hub/config\n")
            os.utime(config, ns=(began, began))
        self.write_status(run, round_)
        return folder

    def finish_run(self, run: object, model: dict, best: float = 0.9, **more) -> Path:
        """Write a run whose last round has the accuracy 0.5, and whose round 7 was the best."""
        folder = self.begin_run(run, 40)
        for name, round_, accuracy in (("model", 40, 0.5), ("best", 7, best)):
            write_file(folder / f"{name}.safetensors", f"{name} of {model['model_sha256']}")
            evaluation = {"round": round_, "metrics": {"accuracy": accuracy}}
            write_file(folder / f"{name}.json", model | evaluation)
        links = dict.fromkeys(("device_up", "device_down", "edge_up", "edge_down"), 10)
        summary = Summary(
            *("hier-signsgd", "mlp", 8, 2, 1, 40, 200, {"accuracy": 0.5}, 3.0, 60.0),
            *(model["model_sha256"], links, links, links, {}),
            best={"round": 7, "accuracy": best},
            **more,
        )
        write_file(folder / "summary.json", summary.to_json())
        return folder

    def store_model(self, host: str, folder_name: str, model: dict) -> Path:
        folder = self.folder / host / "state/nodes" / folder_name
        write_file(folder / "model.safetensors", f"weights of {model['model_sha256']}")
        write_file(folder / "model.json", model)
        return folder


def hash_files(folder: Path) -> dict[str, str]:
    """Return the hash of each file below a folder, by its relative path."""
    return {
        file.relative_to(folder).as_posix(): hashlib.sha256(file.read_bytes()).hexdigest()
        for file in folder.rglob("*")
        if file.is_file()
    }
