"""A federation that `hierfl deploy` puts on the machines of `machines.py`."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Any

import yaml

from tests.support.machines.machines import PORT, Lab
from tests.support.nodes.harness import hierfl, summary


class Federation:
    """A topology for a lab, its certificates, and the file of its hosts.

    Args:
        lab: the machines.
        folder: for the files.
        placed: which nodes are on each machine; the second has an edge, the third may have one.
        more: further keys of every host.
    """

    def __init__(self, lab: Lab, folder: Path, placed: dict[str, list[str]], **more: str) -> None:
        self._lab, self._folder = lab, folder
        self.topology, self.file = folder / "topology.yaml", folder / "hosts.yaml"
        hub, kitchen, attic = lab.machines.values()
        edges = {"east": kitchen, "west": attic}
        self.tree: dict[str, Any] = {
            "model": "mlp",
            "data": {"dataset": "digits"},
            "algorithm": {"rounds": 2, "edge_steps": 4},
            "security": {"certs": str(folder / "certs")},
            "cloud": {"address": f"{hub.address}:4700"},
            "edges": [
                {"name": edge, "address": f"{machine.address}:4701", "devices": 1}
                for edge, machine in edges.items()
                if edge in placed[machine.name]
            ],
        }
        self.hosts: dict[str, dict[str, Any]] = {
            name: {
                "name": name,
                "ssh": f"root@{lab.machines[name].address}",
                "port": PORT,
                "identity": str(lab.key),
                "nodes": nodes,
                **more,
            }
            for name, nodes in placed.items()
        }
        self.write()
        done = hierfl("certs", str(self.topology), "--out", str(folder / "certs"))
        assert done.returncode == 0, done.stderr

    def write(self) -> None:
        """Write the topology and the hosts as they are now."""
        self.topology.write_text(yaml.dump(self.tree))
        hosts = {"ssh_config": str(self._lab.ssh_config), "hosts": list(self.hosts.values())}
        self.file.write_text(yaml.dump(hosts))

    def deploy(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run the command in the lab."""
        files = str(self.topology), "--hosts", str(self.file)
        return self._lab.hierfl("deploy", *arguments, *files)

    def apply(self, *arguments: str) -> dict[str, list[str]]:
        """Carry it out; return what was said of each host."""
        done = self.deploy("--apply", *arguments)
        assert done.returncode == 0, done.stderr
        return by_host(done.stdout)

    def memory(self) -> str:
        """Return the model's hash of the same federation in one process."""
        rounds = self.tree["algorithm"]["rounds"]
        out = self._folder / f"memory-{rounds}"
        done = hierfl("run", str(self.topology), "--set", "runtime=memory", "--out", str(out))
        assert done.returncode == 0, done.stderr
        return str(summary(out)["model_sha256"])


def by_host(output: str) -> dict[str, list[str]]:
    told: dict[str, list[str]] = {}
    for line in output.splitlines():
        host, _, words = line.partition(" ")
        told.setdefault(host, []).append(words.strip())
    return told
