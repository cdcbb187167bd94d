"""The wheel that `hierfl deploy` builds, against the one that pip would build."""

from __future__ import annotations

import io
import subprocess
import zipfile
from email import message_from_bytes

import pytest
from packaging.requirements import Requirement

from hierfl.config import make_config
from hierfl.deploy.ssh import apply
from hierfl.deploy.ssh.fleet import HostFleet
from hierfl.deploy.ssh.package import build_running_wheel, list_package_files
from hierfl.deploy.ssh.ssh import RemoteShell
from hierfl.package_paths import SOURCE_DIR
from hierfl.shipping.requirements import needs_torch
from tests.support.machines.local_host import CONFIG


def read_wheel(content):
    """Return a wheel's files, and its dependencies without the dependencies of extras."""
    with zipfile.ZipFile(io.BytesIO(content)) as archive:
        files = {name: archive.read(name) for name in archive.namelist()}
    (metadata,) = (files[name] for name in files if name.endswith("/METADATA"))
    needs = map(Requirement, message_from_bytes(metadata).get_all("Requires-Dist"))
    package = {name: data for name, data in files.items() if ".dist-info/" not in name}
    return package, {need for need in needs if need.marker is None}


@pytest.mark.medium
def test_both_wheels_have_the_same_files_and_dependencies(tmp_path, monkeypatch):
    backend = pytest.importorskip("hatchling.build")
    monkeypatch.chdir(SOURCE_DIR)
    theirs = read_wheel((tmp_path / backend.build_wheel(str(tmp_path))).read_bytes())
    ours = read_wheel(build_running_wheel()[1])
    assert ours[0].keys() ^ theirs[0].keys() == set()
    assert ours == theirs


@pytest.mark.skipif(not (SOURCE_DIR / ".git").exists(), reason="needs a clone")
def test_no_source_file_is_left_out():
    roles = ("clients", "cloud", "deploy", "edge")
    listed = subprocess.check_output(
        ["git", "ls-files", "hierfl", *roles], cwd=SOURCE_DIR, text=True
    )
    packed = {file.relative_to(SOURCE_DIR).as_posix() for file in list_package_files().values()}
    assert {*listed.split()} - packed == {f"hierfl/{role}" for role in roles}


@pytest.mark.medium
def test_only_the_host_of_an_edge_gets_no_pytorch(tmp_path, monkeypatch):
    needs = {}

    def install(remote, paths, package, *others):
        needs[paths.venv] = {need.name for need in read_wheel(package.wheel)[1]}

    monkeypatch.setattr(RemoteShell, "run_as_root", lambda *_: "")
    # A new machine has nothing to tell but its folder of the topology, and its Python.
    answer = "config /etc/hierfl\ncreate 3.14 /usr/bin/python3\n"
    monkeypatch.setattr(RemoteShell, "read_output", lambda *_: answer)
    monkeypatch.setattr(apply, "install_package", install)
    config = CONFIG.model_copy(
        update={"edges": (CONFIG.edges[0].model_copy(update={"address": "127.0.0.1:4701"}),)}
    )
    for node in ("cloud", "east", "pi"):
        hosts = tmp_path / "hosts.yaml"
        hosts.write_text(f"hosts: [{{name: a, nodes: [{node}], paths: {{venv: /opt/{node}}}}}]")
        HostFleet(config, hosts).apply_to_hosts(None, None)
    assert needs["/opt/cloud"] == needs["/opt/pi"]
    assert needs["/opt/pi"] ^ needs["/opt/east"] == {"torch", "torchvision"}


@pytest.mark.parametrize(
    ("keys", "role", "code", "is_needed"),
    [
        ({"task": "mine:Task"}, "edge", b"import torch", False),
        ({"algorithm": {"name": "mine:Rule"}}, "edge", b"", True),
        ({"app": {"path": "app"}}, "device", b"import sklearn", False),
        ({"app": {"path": "app"}}, "cloud", b"arrays.to_torch_state_dict()", True),
    ],
)
def test_own_code_can_need_pytorch(keys, role, code, is_needed):
    assert (
        needs_torch(
            make_config({"edges": [{"name": "east", "devices": 1}], **keys}), [role], [code]
        )
        is is_needed
    )
